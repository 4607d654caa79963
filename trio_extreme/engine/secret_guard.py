"""Keeps the passwords and tokens of one connection from leaving the machine unencrypted.

The settings' own address is not enough to decide that. A node on this machine can name a leader on another, and a
request with its own credentials is sent again in the next session.
"""

from trio_extreme.model.cleartext import refuse_cleartext
from trio_extreme.model.settings import Settings, seeds_of, web_tls_of
from trio_extreme.net.transport import Connect


class SecretGuard:
    """Each method raises `InvalidArgument`, and so does the constructor if the settings already show the mistake."""

    def __init__(self, settings: Settings, connect: Connect) -> None:
        self._settings = settings
        self._connect = connect
        self._has_secrets = bool(settings.password or settings.token or settings.get_credentials)
        self._host = settings.host
        if self._has_secrets and not settings.tls:
            for host in _first_hosts(settings):
                refuse_cleartext(settings, connect, host, is_web=settings.is_cluster)

    def check_node(self, host: str) -> None:
        """Call this before a session is opened."""
        if self._has_secrets:
            self._check(host)
        self._host = host

    def check_call(self) -> None:
        """Call this before a request gets credentials of its own."""
        if not self._has_secrets:
            self._check(self._host)
            self._has_secrets = True

    def _check(self, host: str) -> None:
        if not self._settings.tls:
            refuse_cleartext(self._settings, self._connect, host)


def _first_hosts(settings: Settings) -> list[str]:
    """Return the hosts that a connection without TLS sends its credentials to first."""
    if settings.cluster_dns:
        return [] if settings.web_tls else [settings.cluster_dns]
    if settings.nodes:
        return [seed.host for seed in seeds_of(settings) if not web_tls_of(settings, seed)]
    return [settings.host]
