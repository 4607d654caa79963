"""The nodes that an `Admin` can ask, and in which order."""

from __future__ import annotations

import socket
from collections.abc import Iterable

import trio

from trio_extreme.model.settings import Settings, seeds_of, web_tls_of


class Nodes:
    """The web endpoints in an address. Each is described by the settings of a single node."""

    def __init__(self, settings: Settings) -> None:
        self._name = "" if settings.http_host else settings.cluster_dns
        if settings.nodes and not settings.http_host:
            seeds = seeds_of(settings)
            self._named = [single_node(settings, seed.host, seed.port, web_tls_of(settings, seed)) for seed in seeds]
        else:
            self._named = [single_node(settings, *settings.web_endpoint, web_tls_of(settings))]
        #: True if there may be another node to ask.
        self.are_several = len(self._named) > 1 or bool(self._name)
        #: The node that answered the last call. The next call starts there, and does not wait for a dead node again.
        self.preferred = self._named[0]

    def known(self) -> list[Settings]:
        """Return the nodes to ask first, in order."""
        return without_repeats([self.preferred, *self._named])

    async def resolve(self) -> list[Settings]:
        """Return a node for each address of `cluster_dns`.

        A connection to the name itself goes to the first address that accepts it, even if that node never answers.
        """
        await trio.lowlevel.checkpoint()
        name, first = self._name, self._named[0]
        if not name:
            return []
        try:
            with trio.fail_after(first.connect_timeout):
                found = await trio.socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
        except (OSError, ValueError, trio.TooSlowError):
            # The attempt to connect to the name has reported this already.
            return []
        hosts = sorted({str(address[0]) for *_, address in found} - {name})
        return [first.replace(host=host, tls_server_name=first.tls_server_name or name) for host in hosts]


def single_node(settings: Settings, host: str, port: int, tls: object) -> Settings:
    """Return the settings for HTTP/1.1 to one node."""
    # With `grpc`, the TLS handshake would negotiate HTTP/2.
    return settings.replace(host=host, port=port, nodes=(), cluster_dns="", tls=tls, grpc=False)


def without_repeats(nodes: Iterable[Settings]) -> list[Settings]:
    return list({node.address: node for node in nodes}.values())
