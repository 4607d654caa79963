"""Addresses of nodes: those in the settings, and those that nodes report of each other."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from ipaddress import IPv6Address
from typing import NamedTuple, TypeAlias, TypeGuard
from urllib.parse import urlsplit

from trio_extreme.errors import InvalidArgument
from trio_extreme.model.values import as_str, is_integer

GOSSIP_PORT = 2113
"""The default HTTP port of a node, which also serves gossip."""

Endpoint: TypeAlias = tuple[str, int]
"""A host and a port."""

EndpointMap: TypeAlias = Mapping[Endpoint, Endpoint] | Callable[[str, int], Endpoint]
"""From the address that a node reports to the address at which you reach it."""

MODE_OF_ROLE = {"master": "write", "leader": "write", "slave": "read", "follower": "read"}
"""The `mode` that prefers nodes of each role."""

_MAX_PORT = 65_535
_LONGEST_NAME = 253

_SCHEMES = {"": None, "http": False, "https": True}

_NOT_IN_HOSTS = {
    "://": "leave out the scheme, or pass the whole URL to Settings.from_url()",
    ",": "for several nodes use nodes=['h1:2113', 'h2:2113']",
    "@": "give the user as username= and password=",
    "/": "leave out the path",
}
"""Common mistakes in a host name, with the remedy."""


class Seed(NamedTuple):
    """The gossip address of a node. `tls` says whether it is HTTPS; None means that `gossip_tls` decides."""

    host: str
    port: int = GOSSIP_PORT
    tls: bool | None = None

    def __str__(self) -> str:
        scheme = {None: "", False: "http://", True: "https://"}[self.tls]
        return f"{scheme}{join_address(self.host, self.port)}"


def join_address(host: str, port: int) -> str:
    """Return `host:port`, with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def show(value: object) -> str:
    """Return the repr of a value for an error message, unless it may contain a password."""
    text = str(value)
    return "what was given (not shown, because it may hold a password)" if "@" in text or "=" in text else repr(value)


def check_host(argument: str, host: str) -> str:
    """Return a host name or address. Raises `InvalidArgument`, with the remedy, for everything that no DNS can find."""
    host = host.strip()
    if host[:1] == "[" and host[-1:] == "]":
        host = host[1:-1]
    remedy = next((remedy for part, remedy in _NOT_IN_HOSTS.items() if part in host), None)
    if remedy is None and (not host.isprintable() or " " in host):
        remedy = "leave out the spaces"
    if remedy is None and ":" in host:
        try:
            IPv6Address(host)
        except ValueError:
            remedy = "give the port as an argument of its own"
    if remedy is not None:
        raise InvalidArgument(f"{argument} must be the name or address of one host, not {show(host)}; {remedy}")
    return host


def read_port(port: object) -> int | None:
    """Return a port that was given as a number or as text, or None for anything else."""
    if isinstance(port, str):
        text = port.strip()
        port = int(text) if text.isascii() and text.isdigit() and len(text) <= len(str(_MAX_PORT)) else None
    return port if is_port(port) else None


def read_nodes(nodes: object) -> tuple[Seed, ...]:
    """Return the seeds in a list, in a text with commas, or in a mapping of hosts to ports. One address will do too."""
    if isinstance(nodes, str):
        nodes = [node.strip() for node in nodes.split(",") if node.strip()]
    elif isinstance(nodes, Mapping):
        nodes = [nodes] if "host" in nodes else nodes.items()
    elif isinstance(nodes, tuple) and len(nodes) > 1 and isinstance(nodes[1], int):
        nodes = [nodes]
    if not isinstance(nodes, Iterable):
        raise InvalidArgument(f"nodes must be a list such as [('10.0.0.1', 2113)], not {type(nodes).__name__}")
    return tuple(map(read_seed, nodes))


def read_seed(value: object) -> Seed:
    """Parse the address of one seed. Raises `InvalidArgument`.

    It is `"host:2113"`, `("host", 2113)` or `{"host": "host", "port": 2113}`. The host may begin with `http://` or
    `https://`.
    """
    if isinstance(value, Seed):
        return value._replace(host=as_str(value.host))
    text, port = value, None
    if isinstance(value, Mapping) and "host" in value and value.keys() <= {"host", "port"}:
        text, port = value["host"], value.get("port", GOSSIP_PORT)
    elif isinstance(value, tuple | list) and len(value) == 2:  # noqa: PLR2004 - host and port
        text, port = value
    text = text.strip() if isinstance(text, str) else ""
    if port is not None and "://" not in text and ":" in text:
        text = f"[{text}]"
    seed = None
    with suppress(ValueError):
        parts = urlsplit(text if "://" in text else f"//{text}")
        found = read_port((GOSSIP_PORT if parts.port is None else parts.port) if port is None else port)
        is_bare = not (parts.path.strip("/") or parts.query or parts.fragment or "@" in parts.netloc)
        if parts.hostname and found and parts.scheme in _SCHEMES and is_bare:
            seed = Seed(parts.hostname, found, _SCHEMES[parts.scheme])
    if seed is None:
        msg = f"nodes: give the address of a node's gossip as 'host:2113' or ('host', 2113), not {show(value)}"
        raise InvalidArgument(msg)
    return seed._replace(host=check_host("nodes", seed.host))


def map_endpoint(endpoint_map: EndpointMap | None, host: str, port: int) -> Endpoint:
    """Return the address at which to reach a node that reports this one. Raises `InvalidArgument` for a wrong map."""
    if endpoint_map is None:
        return host, port
    mapped = endpoint_map(host, port) if callable(endpoint_map) else endpoint_map.get((host, port), (host, port))
    if not (isinstance(mapped, tuple) and len(mapped) == 2 and isinstance(mapped[0], str)) or not is_port(mapped[1]):  # noqa: PLR2004 - host and port
        raise InvalidArgument(f"endpoint_map must return (host, port), not {mapped!r}, for ({host!r}, {port})")
    return as_str(mapped[0]), mapped[1]


def is_host(host: object) -> TypeGuard[str]:
    """Return whether a peer sent a plausible host name or address. It may send anything, and logs show it."""
    return isinstance(host, str) and 1 <= len(host) <= _LONGEST_NAME and host.isprintable()


def is_port(port: object) -> TypeGuard[int]:
    """Return whether this is a port number; 0 is not."""
    return is_integer(port, 1, _MAX_PORT)
