"""Connection URLs such as `eventstore://user:password@host:1113?connection_name=my-app`, and environment variables.

No error of this module shows a URL, because it may contain a password.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from difflib import get_close_matches
from typing import Any, Literal, NamedTuple, NoReturn
from urllib.parse import parse_qsl, unquote, urlsplit

from trio_extreme.errors import InvalidArgument
from trio_extreme.model.nodes import Seed, read_nodes, show


class _Scheme(NamedTuple):
    #: The kind of address: one node, several seeds, or a DNS name for all nodes.
    names: Literal["node", "seeds", "dns"]
    tls: bool = False


SCHEMES = {
    "eventstore": _Scheme("node"),
    "eventstores": _Scheme("node", tls=True),
    "eventstore+seeds": _Scheme("seeds"),
    "eventstores+seeds": _Scheme("seeds", tls=True),
    "eventstore+dns": _Scheme("dns"),
    "eventstores+dns": _Scheme("dns", tls=True),
    "tcp": _Scheme("node"),
    "discover": _Scheme("dns"),
}

# Each seed may have its own scheme, so there can be another // among them.
_AUTHORITY = re.compile(r"([A-Za-z+]*)://([^?#]*)(.*)", re.DOTALL)
_KEY = re.compile("[a-z_]{1,40}")

_WEB = "it means the web interface, on port 2113; write eventstore://host:1113 for TCP, or esdb://host:2113 for gRPC"
_HINTS = {
    "http": _WEB,
    "https": _WEB,
}


def parse_url(url: str, options: Mapping[str, Callable[[str], object]]) -> dict[str, Any]:
    """Return the settings in a URL as keyword arguments. `options` are the keys after the `?`, with their parsers.

    A URL without a scheme, such as `localhost:1113`, is that of one node. Raises `InvalidArgument` for anything else
    that cannot be understood, with the nearest known name if there is one.
    """
    url = url.strip()
    if not url:
        raise InvalidArgument("url: it is empty; write one like eventstore://admin:changeit@localhost:1113")
    if "://" not in url:
        url = f"eventstore://{url}"
    url, seeds = _take_seeds(url)
    try:
        parts = urlsplit(url)
    except ValueError:
        msg = "url: the address is invalid: write an IPv6 address in [ ], and escape other special characters with %"
        raise InvalidArgument(msg) from None
    scheme = SCHEMES.get(parts.scheme)
    if scheme is None:
        _refuse_scheme(parts.scheme)
    # An unescaped ? in a password turns the rest of it, up to the @ before the host, into options.
    if parts.path.strip("/") or "#" in url or "@" in parts.query:
        msg = "url: only host, port and ?options are understood; in a password write # ? / @ as %23 %3F %2F %40"
        raise InvalidArgument(msg)
    try:
        port = parts.port
    except ValueError:
        msg = (
            "url: the part after the host's ':' must be a port from 1 to 65535; write an IPv6 address in [ ], and "
            "several nodes like eventstore+seeds://h1:2113,h2:2113"
        )
        raise InvalidArgument(msg) from None
    found = _read_address(scheme, unquote(parts.hostname or ""), port, seeds)
    if scheme.tls:
        found["tls"] = True
    if parts.username is not None:
        found |= {"username": unquote(parts.username), "password": unquote(parts.password or "")}
    return found | _read_options(parts.query, options)


def _read_address(scheme: _Scheme, host: str, port: int | None, seeds: str) -> dict[str, Any]:
    """Return the settings that say where to connect."""
    if scheme.names == "seeds":
        return {"nodes": read_seeds(seeds)}
    if scheme.names == "dns" and not host:
        raise InvalidArgument("url: the name of the cluster is missing, as in eventstore+dns://es.example.com:2113")
    host_key, port_key = ("host", "port") if scheme.names == "node" else ("cluster_dns", "gossip_port")
    return ({host_key: host} if host else {}) | ({} if port is None else {port_key: port})


def _refuse_scheme(scheme: str) -> NoReturn:
    hint = _HINTS.get(scheme, "use eventstore:// (or tcp://), like eventstore://admin:changeit@localhost:1113")
    raise InvalidArgument(f"url: the scheme {scheme + '://'!r} does not fit a TCP connection: {hint}")


def _read_options(query: str, options: Mapping[str, Callable[[str], object]]) -> dict[str, Any]:
    found = {}
    for key, text in parse_qsl(query, keep_blank_values=True):
        if key not in options:
            # It may be the rest of a password that contains a '?'.
            shown = repr(key) if _KEY.fullmatch(key) else "(not shown)"
            near = get_close_matches(key, options, n=1)
            hint = f"did you mean {near[0]!r}?" if near else f"known are {', '.join(sorted(options))}"
            raise InvalidArgument(f"url: unknown option {shown}; {hint}")
        found[key] = _convert(f"url: {key}", text, options[key])
    return found


def parse_variables(
    given: Mapping[str, str], prefix: str, options: Mapping[str, Callable[[str], object]]
) -> dict[str, Any]:
    """Return the settings in environment variables, whose names are `prefix` and a setting in capitals."""
    found = {}
    for key, text in given.items():
        name = f"{prefix}{key.upper()}"
        if key not in options:
            near = get_close_matches(key, options, n=1)
            hint = f"did you mean {prefix}{near[0].upper()}?" if near else "docs/settings.md lists the settings"
            raise InvalidArgument(f"environment: {name} is unknown; {hint}")
        found[key] = _convert(f"environment: {name}", text, options[key])
    return found


def read_seeds(text: str) -> tuple[Seed, ...]:
    """Return the seeds in a text with commas. Raises `InvalidArgument`, without the text, if there is none."""
    try:
        seeds = read_nodes(unquote(text))
    except InvalidArgument:
        msg = "url: write the nodes like h1:2113,h2:2113, with the port of their gossip, which is the HTTP port"
        raise InvalidArgument(msg) from None
    if not seeds:
        raise InvalidArgument("url: the nodes are missing, as in eventstore+seeds://h1:2113,h2:2113")
    return seeds


def read_flag(text: str) -> bool:
    """Return True for `true` and False for `false`, in any case. Raises `ValueError` for any other text."""
    if text.lower() not in ("true", "false"):
        raise ValueError(text)
    return text.lower() == "true"


def check_user(user: str) -> None:
    """Refuse a user that was repeated for each node, because all but the last node would become the password."""
    if "," in user.partition("@")[2]:
        msg = "url: write the user once, as in user:password@h1:2113,h2:2113; in a password write @ as %40"
        raise InvalidArgument(msg)


def _take_seeds(url: str) -> tuple[str, str]:
    """Replace the list of seeds, which `urlsplit` cannot parse, by one name. Return the URL and the list."""
    match = _AUTHORITY.match(url)
    scheme = match and SCHEMES.get(match[1].lower())
    if not match or not scheme or scheme.names != "seeds":
        return url, ""
    user, at, seeds = match[2].rpartition("@")
    check_user(user)
    return f"{match[1]}://{user}{at}seeds{match[3]}", seeds


_WANTED: dict[Callable[[str], object], str] = {float: "a number", read_flag: "true or false"}


def _convert(name: str, text: str, parse: Callable[[str], object]) -> object:
    try:
        return parse(text)
    except InvalidArgument:
        raise
    except ValueError:
        raise InvalidArgument(f"{name} must be {_WANTED.get(parse, 'a whole number')}, not {show(text)}") from None
