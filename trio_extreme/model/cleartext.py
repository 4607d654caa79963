"""Decides whether a password or a token may be sent over a connection without TLS.

Everything that sends credentials asks here first. They may go to this machine, and elsewhere only if the settings turn
TLS off explicitly. `tls=None` says nothing, so it is no permission.
"""

from ipaddress import ip_address

from trio_extreme.errors import InvalidArgument
from trio_extreme.model.settings import Settings, spelling_of

NOWHERE = "in-memory.invalid"
"""The host of an embedded node's port without a socket. It never resolves, so no password can reach a real server."""


def in_memory[F](connect: F) -> F:
    """Mark a function for `connect=` that uses no network, whatever host it is given."""
    connect.is_in_memory = True  # type: ignore[attr-defined]  # functions accept any attribute
    return connect


def is_local(host: str) -> bool:
    """Return whether a connection to this host stays on this machine. No name is looked up."""
    try:
        address = ip_address(host)
    except ValueError:
        return host.lower().removesuffix(".") in ("localhost", NOWHERE)
    address = getattr(address, "ipv4_mapped", None) or address
    return address.is_loopback or address.is_unspecified


def allows_cleartext(settings: Settings, connect: object, host: str, *, is_web: bool = False) -> bool:
    """Return whether credentials may go to a host without TLS. `is_web` is for gossip and the web interface."""
    is_turned_off = settings.tls is False or (is_web and settings.gossip_tls is False)
    # `is True`, because a mock has every attribute.
    return is_turned_off or getattr(connect, "is_in_memory", False) is True or is_local(host)


def may_log_in_at_web(settings: Settings, connect: object, host: str, *, has_tls: bool) -> bool:
    """Return whether to add the credentials to a request for a web interface that the library makes by itself."""
    # A password that is meant for TLS does not go to a port without it.
    return has_tls or (not settings.tls and allows_cleartext(settings, connect, host, is_web=True))


def refuse_cleartext(settings: Settings, connect: object, host: str, *, is_web: bool = False) -> None:
    """Raise `InvalidArgument` unless credentials may go to a host without TLS."""
    if allows_cleartext(settings, connect, host, is_web=is_web):
        return
    spelling = spelling_of(settings)
    if settings.tls:
        remedy = f"use https:// for this node, or set {spelling.name('gossip_tls')}=false"
    else:
        remedy = f"set {spelling.tls(on=True)}, or {spelling.tls(on=False)}"
    raise InvalidArgument(f"a password or token would be sent to {host} unencrypted: {remedy} to allow that")
