"""Connection strings of the gRPC clients, such as `esdb://admin:changeit@localhost:2113?tls=false`.

They use TLS unless they say `tls=false`, and give times in milliseconds, except `gossipTimeout`, which is in seconds.
No error of this module shows a URL, because it may contain a password.
"""

from __future__ import annotations

import re
import ssl
from collections.abc import Callable
from difflib import get_close_matches
from typing import Any
from urllib.parse import parse_qsl, unquote

from trio_extreme.errors import InvalidArgument
from trio_extreme.model.nodes import show
from trio_extreme.model.urls import check_user, read_flag, read_seeds

_URL = re.compile(r"(esdb|kurrent|kurrentdb)(\+discover)?://(?:([^/?#]*)@)?([^/?#@]*)/?(?:\?([^#]*))?", re.IGNORECASE)
_SCHEME = re.compile(r"(esdb|kurrent|kurrentdb)(\+discover)?:", re.IGNORECASE)
_MODES = {"leader": "write", "follower": "read", "readonlyreplica": "read", "random": "any"}


def _mode(text: str) -> str:
    return _MODES[text.lower()]


def _milliseconds(text: str) -> float:
    return int(text) / 1000


# The setting for each option, and how to read it.
_OPTIONS: dict[str, tuple[str, Callable[[str], object], str]] = {
    "tls": ("tls", read_flag, "true or false"),
    "tlsVerifyCert": ("verify", read_flag, "true or false"),
    "tlsCaFile": ("ca_file", str, ""),
    "userCertFile": ("cert_file", str, ""),
    "userKeyFile": ("key_file", str, ""),
    "connectionName": ("connection_name", str, ""),
    "nodePreference": ("mode", _mode, "leader, follower, readOnlyReplica or random"),
    "maxDiscoverAttempts": ("first_attempts", int, "a whole number"),
    "discoveryInterval": ("reconnect_delay", _milliseconds, "milliseconds"),
    "gossipTimeout": ("gossip_timeout", float, "seconds"),
    "defaultDeadline": ("operation_timeout", _milliseconds, "milliseconds"),
    "keepAliveInterval": ("heartbeat_interval", _milliseconds, "milliseconds"),
    "keepAliveTimeout": ("heartbeat_timeout", _milliseconds, "milliseconds"),
}
_IGNORED = {"throwonappendfailure"}
_BY_LOWER = {name.lower(): name for name in _OPTIONS}


def is_grpc_url(text: str) -> bool:
    """Return whether this is meant for gRPC."""
    return _SCHEME.match(text) is not None


def parse_grpc_url(url: str) -> dict[str, Any]:
    """Return the settings in a connection string as keyword arguments.

    Raises `InvalidArgument` for one that cannot be understood, and for an unknown option, with the nearest known one.
    """
    match = _URL.fullmatch(url)
    if match is None:
        msg = "url: it must look like esdb://user:password@host:2113?tls=false; write / ? # @ in a password with %"
        raise InvalidArgument(msg)
    _, discovers, user, hosts, query = match.groups()
    found = _read_options(query or "")
    found |= {"grpc": True, "tls": _make_tls(found)}
    if user is not None:
        check_user(user)
        login, _, password = user.partition(":")
        found |= {"username": unquote(login), "password": unquote(password)}
    return found | _read_hosts(hosts, discovers=discovers is not None)


def _read_hosts(hosts: str, *, discovers: bool) -> dict[str, Any]:
    """Return the settings that say where to connect: one node, several seeds, or a DNS name for all nodes."""
    seeds = read_seeds(hosts or "localhost")
    host, port = seeds[0].host, seeds[0].port
    if len(seeds) > 1:
        return {"nodes": seeds}
    if discovers:
        return {"cluster_dns": host, "gossip_port": port}
    return {"host": host, "port": port, "http_port": port}


def _read_options(query: str) -> dict[str, Any]:
    found = {}
    for key, text in parse_qsl(query, keep_blank_values=True):
        if key.lower() in _IGNORED:
            continue
        name = _BY_LOWER.get(key.lower())
        if name is None:
            near = get_close_matches(key, _OPTIONS, n=1)
            hint = f"did you mean {near[0]!r}?" if near else f"known are {', '.join(sorted(_OPTIONS))}"
            raise InvalidArgument(f"url: unknown option of a gRPC address; {hint}")
        if name.startswith("keepAlive") and text == "-1":
            # The official clients turn heartbeats off then. Ours stay on, because reconnecting depends on them.
            continue
        setting, parse, wanted = _OPTIONS[name]
        try:
            found[setting] = parse(text)
        except (ValueError, KeyError):
            raise InvalidArgument(f"url: {name} must be {wanted}, not {show(text)}") from None
    return found


def _make_tls(found: dict[str, Any]) -> bool | ssl.SSLContext | None:
    """Remove the TLS options from `found`, and return the setting `tls` for them."""
    tls, verifies = found.pop("tls", True), found.pop("verify", True)
    ca_file, cert_file, key_file = (found.pop(name, None) for name in ("ca_file", "cert_file", "key_file"))
    if not tls:
        return None
    if verifies and ca_file is None and cert_file is None:
        return True
    try:
        context = ssl.create_default_context(cafile=ca_file)
        if cert_file is not None:
            context.load_cert_chain(cert_file, key_file)
    except (OSError, ValueError) as error:
        msg = f"url: tlsCaFile, userCertFile and userKeyFile must be files in PEM format ({error})"
        raise InvalidArgument(msg) from error
    if not verifies:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context
