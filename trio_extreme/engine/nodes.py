"""Chooses the next node to connect to: the only one, or one from the cluster's gossip.

The seeds are asked each time, one after another in random order.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Collection
from contextlib import suppress
from random import Random
from typing import NamedTuple

import trio

from trio_extreme.engine.connecting import Backoff, only_node, system_words
from trio_extreme.errors import (
    CertificateRefused,
    ConnectionLost,
    InvalidArgument,
    NotMaster,
    ProtocolError,
    TrioExtremeError,
)
from trio_extreme.model.nodes import Endpoint, Seed, join_address, map_endpoint
from trio_extreme.model.settings import Settings, seeds_of
from trio_extreme.net.http import Request, exchange
from trio_extreme.net.transport import Address, Connect, Tls, start_tls
from trio_extreme.operations.gossip import TARGET, Member, choose, explain_no_choice, read_gossip, unknown_states

logger = logging.getLogger("trio_extreme.connection")

CONVINCING = 2
"""How many nodes have to refuse us before we believe that the whole cluster does."""

LONGEST_REDIRECT = 0.5
"""Seconds to wait at most before the next of several redirects, so that a new master is found soon."""

_ALL_ADDRESSES = ("0.0.0.0", "::")  # noqa: S104 - to refuse them

MAX_GOSSIP = 1024 * 1024
"""Bytes of a gossip document; a node takes less than a thousand."""


class NodeAddress(NamedTuple):
    """A node to connect to, and whether it is the master."""

    address: Address
    is_master: bool
    #: The address that the node advertises, before `endpoint_map` is applied.
    advertised: Endpoint


class Redirect(NamedTuple):
    """Why a session is left: another node is the master, or the master is unknown (None)."""

    endpoint: Endpoint | None
    #: Seconds to wait before connecting there.
    delay: float


class NodeSelector:
    """Chooses the node for each attempt of one connection."""

    def __init__(self, settings: Settings, connect: Connect, rng: Random) -> None:
        self._settings = settings
        self._discovery = Discovery(settings, connect, rng)
        #: The address of the present attempt or session; None during discovery.
        self.address: Address | None = None
        self._chosen: NodeAddress | None = None
        self._named_master: NodeAddress | None = None
        #: Why the present session is being left.
        self.redirect: Redirect | None = None
        self._backoff = Backoff(settings, rng)
        # True after a redirect, until a session ends for another reason.
        self._is_redirected = False
        # Nodes where an attempt has just failed: others come first.
        self._failed: set[Endpoint] = set()
        # Nodes that have refused our credentials, or whose certificates were refused.
        self._refusing: set[Address] = set()

    def __repr__(self) -> str:
        return f"<NodeSelector: {self.address or 'looking for a node'}>"

    @property
    def follows(self) -> bool:
        """True if the connection follows the master."""
        return self._settings.is_cluster and self._settings.mode == "write"

    def leave_for_master(self, refusal: NotMaster) -> None:
        """The present node is not the master: connect to the one it names. If it names none, or itself, ask the seeds.

        The delay grows, for nodes that name each other, or that do not know the master yet.
        """
        told = refusal.secure_endpoint if self._settings.tls else refusal.endpoint
        address = None
        if told is not None:
            with suppress(ConnectionLost):
                address = reach(self._settings, told)
        if told is None or address is None or address == self.address:
            told = self._named_master = None
        else:
            self._named_master = NodeAddress(address, is_master=True, advertised=told)
        is_first = told is not None and not self._is_redirected
        self.redirect = Redirect(told, 0.0 if is_first else min(self._backoff.next(), LONGEST_REDIRECT))
        self._is_redirected = True

    async def next(self) -> Address:
        """Return where to connect now. Raises `ConnectionLost` if no seed names a suitable node."""
        named, self._named_master = self._named_master, None
        self.address = self._chosen = self.redirect = None
        if not self._settings.is_cluster:
            self.address = only_node(self._settings)
        else:
            self._chosen = named or await self._discovery.find(self._failed)
            self.address = self._chosen.address
        return self.address  # noqa: ASYNC910 - the caller connects next

    def failed(self) -> None:
        """The attempt has failed."""
        if self._chosen is not None:
            self._failed.add(self._chosen.advertised)

    def connected(self) -> None:
        """The node has accepted us."""
        self._failed.clear()

    def lost(self) -> None:
        """A session has ended that was not left for another node."""
        self._is_redirected = False
        self._backoff.reset()

    def is_final(self) -> bool:
        """True if the present node's refusal counts for all: it is the only one, the master, or not the first."""
        if self._chosen is None or self._chosen.is_master:
            return True
        self._refusing.add(self._chosen.address)
        return len(self._refusing) >= CONVINCING


class SeedAddress(NamedTuple):
    """The address and TLS settings of a seed."""

    seed: Seed
    #: For its certificate.
    name: str
    tls: Tls


class Discovery:
    """Asks the seeds of a cluster for its nodes. Nothing is kept from one time to the next."""

    def __init__(self, settings: Settings, connect: Connect, rng: Random) -> None:
        self._settings = settings
        self._connect = connect
        self._rng = rng

    def __repr__(self) -> str:
        return f"<Discovery of {self._settings.address}>"

    async def find(self, avoid: Collection[Endpoint] = ()) -> NodeAddress:
        """Return the node to connect to now; one of `avoid` only if there is no other.

        Raises `ConnectionLost` with the reason of each seed if none names a suitable node, and `CertificateRefused` if
        that is the reason of all of several.
        """
        tls = bool(self._settings.tls)
        reasons: dict[SeedAddress, TrioExtremeError] = {}
        for seed in await self.seeds():
            try:
                members = await self.ask(seed)
                for state in unknown_states(members):
                    logger.warning("a node of the cluster is in the unknown state %r: it is chosen last", state)
                member = choose(members, self._settings.mode, self._rng, tls=tls, avoid=avoid)
                told = None if member is None else member.endpoint(tls=tls)
                if member is None or told is None:
                    raise ConnectionLost(explain_no_choice(members, tls=tls))
                return NodeAddress(reach(self._settings, told), member.is_master, told)
            except InvalidArgument:
                raise
            except TrioExtremeError as error:
                reasons[seed] = error
        all_refused = len(reasons) > 1 and all(isinstance(error, CertificateRefused) for error in reasons.values())
        words = "; ".join(f"{asked.seed}: {error}" for asked, error in reasons.items()) or "there are none"
        msg = f"none of the cluster's {len(reasons)} seeds names a node to connect to: {words}"
        raise (CertificateRefused if all_refused else ConnectionLost)(msg) from next(iter(reasons.values()), None)

    async def seeds(self) -> list[SeedAddress]:
        """Return the seeds in random order."""
        settings = self._settings
        if settings.cluster_dns:
            hosts = await self._look_up(settings.cluster_dns)
            asked = [self._asked(Seed(host, settings.gossip_port), settings.cluster_dns) for host in hosts]
        else:
            asked = [self._asked(seed, seed.host) for seed in seeds_of(settings)]
        self._rng.shuffle(asked)
        return asked  # noqa: ASYNC910 - the caller asks them next

    def _asked(self, seed: Seed, name: str) -> SeedAddress:
        tls = self._settings.web_tls
        if seed.tls is not None:
            tls = seed.tls and (tls or self._settings.tls or True)
        return SeedAddress(seed._replace(tls=bool(tls)), self._settings.tls_server_name or name, tls)

    async def _look_up(self, name: str) -> list[str]:
        """Return all addresses of a name, IPv4 and IPv6, sorted so that only our own `Random` decides the order."""
        seconds = self._settings.connect_timeout
        try:
            with trio.fail_after(seconds):
                found = await trio.socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
        except trio.TooSlowError as error:
            msg = f"the name {name!r} was not looked up within {seconds:g} s (connect_timeout): check cluster_dns"
            raise ConnectionLost(msg) from error
        except OSError as error:
            msg = f"the name {name!r} cannot be looked up ({error.strerror or error}): check cluster_dns"
            raise ConnectionLost(msg) from error
        except ValueError as error:
            raise InvalidArgument(f"cluster_dns: {name!r} cannot be the name of a cluster: {error}") from error
        return sorted({str(address[0]) for *_, address in found})

    async def ask(self, asked: SeedAddress) -> list[Member]:
        """Return the gossip of one seed. Raises the reason if there is none within `gossip_timeout`."""
        seed, name, tls = asked
        seconds = self._settings.gossip_timeout
        try:
            with trio.fail_after(seconds):
                stream = await self._connect(seed.host, seed.port)
                if tls:
                    stream = await start_tls(stream, tls, name)
                try:
                    request = Request("GET", TARGET, (("accept", "application/json"),))
                    response = await exchange(stream, join_address(seed.host, seed.port), request, max_body=MAX_GOSSIP)
                finally:
                    await trio.aclose_forcefully(stream)
        except trio.TooSlowError as error:
            msg = (
                f"no answer within {seconds:g} s (gossip_timeout); up to 5.0, a single node needs the option "
                "GossipOnSingleNode for it: name it by host and port"
            )
            raise ConnectionLost(msg) from error
        except OSError as error:
            raise ConnectionLost(f"nothing accepts connections there ({system_words(error)})") from error
        if response.status != 200:  # noqa: PLR2004 - OK
            raise ProtocolError(f"it answers {response.status} to /gossip{_GOSSIP_REFUSALS.get(response.status, '')}")
        return read_gossip(response.body, for_grpc=self._settings.grpc)


_GOSSIP_REFUSALS = {
    401: ": it is not open to everybody (OverrideAnonymousEndpointAccessForGossip)",
}


def reach(settings: Settings, advertised: Endpoint) -> Address:
    """Return where to connect to a node that says this of itself. Raises `ConnectionLost` if that is no address."""
    host, port = map_endpoint(settings.endpoint_map, *advertised)
    if host in _ALL_ADDRESSES:
        # Connecting there would reach this machine, and perhaps a node for development.
        raise ConnectionLost(
            f"the node says that it is at {host}, which means all its addresses: let it advertise one of them "
            "(AdvertiseHostToClientAs, up to 5.0 ExtIpAdvertiseAs), or give an endpoint_map"
        )
    return Address(host, port, settings.tls_server_name or advertised[0])
