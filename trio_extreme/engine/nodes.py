"""Chooses the next node to connect to: the only one, or one from the cluster's gossip.

The seeds are asked each time, one after another in random order, until one knows a live leader.
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from random import Random
from typing import NamedTuple

import trio

from trio_extreme.engine.background import background_check
from trio_extreme.engine.connecting import Backoff, lookup_timeout, only_node, os_error_text
from trio_extreme.engine.gossip import LEADERLESS, Member, choose, explain_no_choice, unknown_states
from trio_extreme.engine.renewal import Renewal
from trio_extreme.engine.transport import Transport
from trio_extreme.errors import (
    CertificateRefused,
    ConnectionLost,
    InvalidArgument,
    NotAuthenticated,
    NotMaster,
    TrioExtremeError,
)
from trio_extreme.model.cleartext import may_log_in_at_web
from trio_extreme.model.nodes import Endpoint, Seed, join_address, map_endpoint
from trio_extreme.model.settings import Settings, seeds_of, spelling_of, web_tls_of
from trio_extreme.model.values import Credentials
from trio_extreme.net.names import look_up
from trio_extreme.net.transport import TCP_PORT_HINT, Address, Connect, SlowLookup, Tls, resolve, start_tls

logger = logging.getLogger("trio_extreme.connection")

MAX_REFUSALS = 2
"""How many nodes have to refuse us before we believe that the whole cluster does."""

MAX_REDIRECT_DELAY = 0.5
"""Seconds to wait at most before the next of several redirects, so that a new master is found soon."""

_MAX_LISTED = 10
"""How many members of one seed's gossip are asked in turn. Clusters have fewer."""

_ALL_ADDRESSES = ("0.0.0.0", "::")  # noqa: S104 - to refuse them


class NodeAddress(NamedTuple):
    """A node to connect to, and whether it is the master."""

    address: Address
    is_master: bool
    #: The address that the node advertises, before `endpoint_map` is applied.
    advertised: Endpoint
    #: Where it advertises its gossip, if that is known.
    web: Endpoint | None = None


class Redirect(NamedTuple):
    """Where a session is left for: the master or another better node, or None to begin at the settings' address."""

    master: NodeAddress | None
    #: Seconds to wait before connecting there.
    delay: float


class NodeSelector:
    """Chooses the node for each attempt of one connection."""

    def __init__(
        self, settings: Settings, connect: Connect, rng: Random, transport: Transport, renewal: Renewal
    ) -> None:
        self._settings = settings
        self.discovery = Discovery(settings, connect, rng, transport, renewal)
        self.is_cluster = settings.is_cluster
        #: The address of the present attempt or session; None during discovery.
        self.address: Address | None = None
        self._chosen: NodeAddress | None = None
        #: True if the settings or a redirect have shown that the nodes belong to a cluster.
        self.knows_cluster = self.is_cluster
        #: Why the present session is being left.
        self.redirect: Redirect | None = None
        self._backoff = Backoff(settings, rng)
        # True after a redirect, until a session ends for another reason.
        self._is_redirected = False
        # Nodes where an attempt has just failed: others come first.
        self._failed: set[Endpoint] = set()
        # Masters that a single node has named, and that could not be reached, each with the time of that attempt.
        self._unreachable: dict[Endpoint, float] = {}
        # Nodes that have refused our credentials, or whose certificates were refused.
        self._refusing: set[Address] = set()

    @property
    def follows(self) -> bool:
        """True if the connection follows the master."""
        return self._settings.mode == "write"

    @property
    def chosen(self) -> NodeAddress | None:
        """The present node, unless it is the single one of the settings."""
        return self._chosen

    @property
    def is_detour(self) -> bool:
        """True if the present node is not the single one of the settings, but a master that was named."""
        return not self.is_cluster and self._chosen is not None

    def leave_for_master(self, refusal: NotMaster) -> bool:
        """The present node is not the master: connect to the one it names. If it names none, or itself, ask the seeds.

        The delay grows, for nodes that name each other, or that do not know the master yet. Returns False if there is
        no better node than the single one of the settings.
        """
        master = None
        if advertised := refusal.secure_endpoint if self._settings.tls else refusal.endpoint:
            with suppress(ConnectionLost):
                master = locate(self._settings, advertised, is_master=True)
        if master and (master.address == self.address or master.advertised in self._unreachable):
            master = None
        if master is None and not (self.is_cluster or self.is_detour):
            return False
        is_first = master is not None and not self._is_redirected
        self.redirect = Redirect(master, 0.0 if is_first else min(self._backoff.next(), MAX_REDIRECT_DELAY))
        self._is_redirected = self.knows_cluster = True
        return True

    def leave_for(self, node: NodeAddress | None) -> None:
        """The present node has lost its cluster: connect to this one, or to the single address of the settings."""
        self.redirect = Redirect(node, 0.0)

    async def next(self) -> Address:
        """Return where to connect now. Raises `ConnectionLost` if no seed names a suitable node."""
        named = self.redirect.master if self.redirect else None
        self.address = self._chosen = self.redirect = None
        self._chosen = named or (await self.discovery.find(self._failed) if self.is_cluster else None)
        self.address = only_node(self._settings) if self._chosen is None else self._chosen.address
        return self.address  # noqa: ASYNC910 - the caller connects next

    def failed(self) -> None:
        if self._chosen is None:
            return
        if self.is_cluster:
            self._failed.add(self._chosen.advertised)
        else:
            self._unreachable[self._chosen.advertised] = trio.current_time()

    def forget_old_failures(self) -> None:
        """Give the masters that could not be reached a while ago another chance. They may only have restarted."""
        since = trio.current_time() - self._settings.attempt_timeout
        self._unreachable = {master: at for master, at in self._unreachable.items() if at > since}

    def connected(self) -> None:
        self._failed.clear()

    def lost(self) -> None:
        """A session has ended that was not left for another node."""
        self._is_redirected = False
        self._unreachable.clear()
        self._backoff.reset()

    async def lacks_master(self) -> bool:
        """Return whether the gossip shows a cluster without a master. False if there is no gossip to be had."""
        if self._chosen is None or not self._chosen.is_master:
            with suppress(TrioExtremeError):
                for seed in await self.discovery.seeds():
                    with suppress(TrioExtremeError):
                        members = await self.discovery.ask(seed)
                        return bool(members) and not any(member.is_master for member in members)
        return False  # noqa: ASYNC910 - the caller has waited

    def is_final(self) -> bool:
        """True if the present node's refusal counts for all: it is the only one, the master, or not the first."""
        if self._chosen is None or self._chosen.is_master:
            return True
        self._refusing.add(self._chosen.address)
        return len(self._refusing) >= MAX_REFUSALS


class SeedAddress(NamedTuple):
    """The address and TLS settings of a seed."""

    seed: Seed
    #: For its certificate.
    name: str
    tls: Tls


class Discovery:
    """Asks the seeds of a cluster for its nodes. Nothing is kept from one time to the next."""

    def __init__(
        self, settings: Settings, connect: Connect, rng: Random, transport: Transport, renewal: Renewal | None = None
    ) -> None:
        self._settings = settings
        self._renewal = renewal or Renewal(settings)
        self._connect = connect
        self._transport = transport
        self._rng = rng

    async def find(self, avoid: Collection[Endpoint] = ()) -> NodeAddress:
        """Return the node to connect to now; one of `avoid` only if there is no other.

        Raises `ConnectionLost` with the reason of each seed if none names a suitable node, and `CertificateRefused` if
        that is the reason of all of several.
        """
        reasons: dict[SeedAddress, TrioExtremeError] = {}
        leaderless: dict[SeedAddress, list[Member]] = {}
        # A seed whose name is slow to look up comes again after the others, so that it delays no failover.
        waiting = deque((seed, False) for seed in await self.seeds())
        while waiting:
            seed, is_again = waiting.popleft()
            # During an election, nodes that see each other say all there is to know.
            is_informed = any(_count_alive(members) > 1 for members in leaderless.values())
            try:
                members = await self.ask(seed, is_patient=(is_again or not waiting) and not is_informed)
                if any(member.is_master for member in members):
                    return self._choose(members, avoid, has_leader=True)
                leaderless[seed] = members
            except InvalidArgument:
                raise
            except TrioExtremeError as error:
                reasons[seed] = error
                if isinstance(error, SlowLookup) and waiting and not (is_again or is_informed):
                    waiting.append((seed, True))
        # A seed that is cut off sees the fewest live nodes.
        for seed, members in sorted(leaderless.items(), key=lambda item: -_count_alive(item[1])):
            try:
                return self._choose(members, avoid)
            except ConnectionLost as error:
                reasons[seed] = error
        all_refused = len(reasons) > 1 and all(isinstance(error, CertificateRefused) for error in reasons.values())
        details = "; ".join(f"{each.seed}: {error}" for each, error in reasons.items()) or "there are none"
        msg = f"none of the cluster's {len(reasons)} seeds names a node to connect to: {details}"
        raise (CertificateRefused if all_refused else ConnectionLost)(msg) from next(iter(reasons.values()), None)

    def _choose(
        self, members: Sequence[Member], avoid: Collection[Endpoint], *, has_leader: bool = False
    ) -> NodeAddress:
        """Return the best of these nodes. Raises `ConnectionLost` if none is suitable."""
        tls = bool(self._settings.tls)
        if has_leader:
            # A node that has not joined the leader may be unable to reach it.
            members = [each for each in members if each.state not in LEADERLESS]
        for state in unknown_states(members):
            logger.warning("a node of the cluster is in the unknown state %r: it is chosen last", state)
        member = choose(members, self._settings.mode, self._rng, tls=tls, avoid=avoid)
        if member is None or (advertised := member.endpoint(tls=tls)) is None:
            raise ConnectionLost(explain_no_choice(members, tls=tls, spelling=spelling_of(self._settings)))
        return locate(self._settings, advertised, is_master=member.is_master)._replace(web=member.http)

    async def find_other(self, stalled: Endpoint) -> NodeAddress | None:
        """Return a node that has a leader and is not this one, or None if there is none.

        The members that a seed lists are asked too, because the only seed may be the node that is cut off.
        """
        tls = bool(self._settings.tls)
        seeds = await self.seeds()
        known, may_add = {each.seed[:2] for each in seeds}, True
        for seed in seeds:
            with background_check("a node's gossip"):
                members = await self.ask(seed)
                others = [each for each in members if each.endpoint(tls=tls) != stalled]
                if any(member.is_master for member in others):
                    return self._choose(others, (), has_leader=True)
                if may_add:
                    may_add = False
                    listed = filter(None, [self.seed_at(each.http) for each in others[:_MAX_LISTED]])
                    seeds += [each for each in listed if each.seed[:2] not in known]
        return None

    def seed_at(self, advertised: Endpoint | None) -> SeedAddress | None:
        """Return where to ask the node that advertises its gossip at this endpoint, or None if that is impossible."""
        settings = self._settings
        if advertised is None:
            return None
        try:
            host, port, name = locate(settings, advertised, is_master=False).address
        except Exception:  # noqa: BLE001 - a user's `endpoint_map` need not know the web ports
            return None
        if not settings.grpc:
            name = settings.tls_server_name or settings.cluster_dns or name
        tls = web_tls_of(settings)
        return SeedAddress(Seed(host, port, bool(tls)), name, tls)

    async def seeds(self) -> list[SeedAddress]:
        """Return the seeds in random order."""
        settings = self._settings
        seeds: Collection[Seed]
        if settings.cluster_dns:
            seeds = [Seed(host, settings.gossip_port) for host in await resolve_cluster(settings)]
        else:
            seeds = seeds_of(settings) or _web_port_of_single_node(settings)
        addresses = []
        for seed in seeds:
            tls = web_tls_of(settings, seed)
            name = settings.tls_server_name or settings.cluster_dns or seed.host
            addresses.append(SeedAddress(seed._replace(tls=bool(tls)), name, tls))
        self._rng.shuffle(addresses)
        return addresses  # noqa: ASYNC910 - the caller asks them next

    async def ask(self, address: SeedAddress, *, is_patient: bool = True) -> list[Member]:
        """Return the gossip of one seed. Raises the reason if there is none within `gossip_timeout`.

        Looking up its name comes before that time. It gets as long again, or more if the caller `is_patient`.
        """
        seconds = lookup_timeout(self._settings) if is_patient else self._settings.gossip_timeout
        connect = await resolve(self._connect, *address.seed[:2], seconds)
        renewal = self._renewal
        logs_in = may_log_in_at_web(self._settings, self._connect, address.seed.host, has_tls=bool(address.tls))
        credentials = await renewal.prepare() if logs_in else None
        try:
            return await self._ask_as(connect, address, credentials)
        except NotAuthenticated as refusal:
            if not (credentials and renewal.may_help(credentials, refusal) and await renewal.replace(credentials)):  # noqa: ASYNC120 - a cancelled caller wants no outcome
                raise
        return await self._ask_as(connect, address, renewal.credentials)

    async def _ask_as(
        self, connect: Callable[[], Awaitable[trio.abc.Stream]], address: SeedAddress, credentials: Credentials | None
    ) -> list[Member]:
        _, name, tls = address
        settings = self._settings
        seconds = settings.gossip_timeout
        try:
            with trio.fail_after(seconds):
                stream = await connect()
                if tls:
                    stream = await start_tls(
                        stream,
                        tls,
                        name,
                        http2=settings.grpc,
                        http1=True,
                        spelling=spelling_of(settings),
                        connect_again=connect,
                    )
                try:
                    authority = authority_of(settings, address)
                    return await self._transport.read_gossip(stream, authority, credentials, secure=bool(tls))
                finally:
                    await trio.aclose_forcefully(stream)
        except trio.TooSlowError as error:
            msg = f"no answer within {seconds:g} s ({spelling_of(settings).name('gossip_timeout')})"
            if settings.grpc:
                msg += f"; {TCP_PORT_HINT}"
            else:
                msg += "; up to 5.0, a single node needs the option GossipOnSingleNode for it: name it by host and port"
            raise ConnectionLost(msg) from error
        except OSError as error:
            raise ConnectionLost(f"nothing accepts connections there ({os_error_text(error)})") from error


def _count_alive(members: Sequence[Member]) -> int:
    return sum(member.is_alive for member in members)


def authority_of(settings: Settings, address: SeedAddress) -> str:
    """Return the host and port for a request to a seed. An ingress routes by the name of the cluster."""
    # Over TCP, the address is kept: no ingress routes that protocol by name.
    name = settings.cluster_dns if settings.grpc else ""
    return join_address(name or address.seed.host, address.seed.port)


async def resolve_cluster(settings: Settings) -> list[str]:
    """Return all addresses of `cluster_dns`, IPv4 and IPv6. Raises `ConnectionLost` and `InvalidArgument`."""
    name, seconds, spelling = settings.cluster_dns, lookup_timeout(settings), spelling_of(settings)
    option = "the URL's host" if spelling.kind in ("eventstore", "esdb") else spelling.name("cluster_dns")
    try:
        with trio.fail_after(seconds):
            found = await look_up(name, None)
    except trio.TooSlowError as error:
        msg = f"the name {name!r} was not looked up within {seconds:g} s: check the DNS servers, and {option}"
        raise ConnectionLost(msg) from error
    except OSError as error:
        msg = f"the name {name!r} cannot be looked up ({error.strerror or error}): check {option}"
        raise ConnectionLost(msg) from error
    except ValueError as error:
        raise InvalidArgument(f"{option}: {name!r} cannot be the name of a cluster: {error}") from error
    # Sorted, so that only our own `Random` decides the order.
    return sorted({str(address[0]) for *_, address in found})


def _web_port_of_single_node(settings: Settings) -> list[Seed]:
    """Return where a single node has its gossip, or nothing if the settings do not say."""
    if settings.grpc:
        return [Seed(settings.host, settings.port)]
    # Beside another TCP port, the usual web port belongs to another server.
    if settings.port != Settings.port and settings.http_port == Settings.http_port and not settings.http_host:
        return []
    return [Seed(*settings.web_endpoint)]


def locate(settings: Settings, advertised: Endpoint, *, is_master: bool) -> NodeAddress:
    """Map a node's advertised endpoint to its address. Raises `ConnectionLost` for a wildcard address."""
    host, port = map_endpoint(settings.endpoint_map, *advertised)
    if host in _ALL_ADDRESSES:
        # Connecting there would reach this machine, and perhaps a node for development.
        raise ConnectionLost(
            f"the node says that it is at {host}, which means all its addresses: let it advertise one of them "
            "(AdvertiseHostToClientAs, up to 5.0 ExtIpAdvertiseAs), or give an endpoint_map"
        )
    return NodeAddress(Address(host, port, settings.tls_server_name or advertised[0]), is_master, advertised)
