"""A node: a service, its web interface, and the connections to both."""

from __future__ import annotations

import os
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import cached_property
from importlib.util import find_spec
from random import Random
from ssl import SSLContext
from typing import TYPE_CHECKING
from urllib.parse import quote
from uuid import UUID

import trio

from trio_extreme.embedded.cluster.gossip import Endpoints, Epoch, Member
from trio_extreme.embedded.faults import Faults
from trio_extreme.embedded.network.connection import Connection
from trio_extreme.embedded.network.fault_injection import FaultInjector
from trio_extreme.embedded.network.listening import listen, reset, secured
from trio_extreme.embedded.network.memory import memory_connection
from trio_extreme.embedded.network.scheduler import Scheduler
from trio_extreme.embedded.projections.projections import Projections
from trio_extreme.embedded.requests.acl import User, with_default_users
from trio_extreme.embedded.requests.clients import Client
from trio_extreme.embedded.service import Service
from trio_extreme.embedded.storage.committer import Committer, MakeCommitter, RunSync, in_a_thread, open_storage
from trio_extreme.embedded.storage.store import Store
from trio_extreme.embedded.versions import VERSIONS, ServerVersion, find_version
from trio_extreme.embedded.web.connections import HttpConnections
from trio_extreme.embedded.web.group_pages import GroupPages
from trio_extreme.embedded.web.http import Web
from trio_extreme.embedded.web.node_pages import Pages, Traffic
from trio_extreme.embedded.web.projection_pages import ProjectionPages
from trio_extreme.embedded.web.user_pages import UserPages
from trio_extreme.errors import InvalidArgument
from trio_extreme.model.settings import Settings
from trio_extreme.model.values import Credentials
from trio_extreme.net.nursery import open_plain_nursery

if TYPE_CHECKING:
    # It needs the extra `grpc`.
    from trio_extreme.embedded.grpc.server import GrpcServer

_DEFAULT_PORT, _DEFAULT_HTTP_PORT = 1113, 2113
"""The ports that a node without sockets reports: the defaults of a real server."""
_LOCAL = "127.0.0.1"
_NOWHERE = "in-memory.invalid"
"""The host of a port without a socket. It never resolves, so the password cannot reach a real local server."""
_CLOSING_TIME = 0.5
"""Seconds that connections get to end when the node stops."""


class Node:
    """A running node, as `open_node` returns it."""

    def __init__(
        self,
        service: Service,
        host: str,
        random: Random,
        run_sync: RunSync,
        *,
        projections: bool,
        gossips: bool,
        make_committer: MakeCommitter = Committer,
        tls: SSLContext | None = None,
        http_tls: SSLContext | None = None,
        insecure: bool = False,
    ) -> None:
        self.host = host
        #: The TCP port: 1113 for a node without sockets, and 0 for a version without TCP.
        self.port = _DEFAULT_PORT if service.store.version.has_tcp else 0
        #: The port of the web interface and gRPC: 2113 for a node without sockets, and None if it is turned off.
        self.http_port: int | None = _DEFAULT_HTTP_PORT
        #: The stored events, for tests that look inside.
        self.store = service.store
        #: When it started, in microseconds since 1970.
        self.started = self.store.now()
        self._service = service
        self._tls = tls
        self._http_tls = http_tls
        if http_tls is not None and service.store.version.has_grpc:
            # Official gRPC clients refuse a server that does not offer HTTP/2 in the handshake.
            http_tls.set_alpn_protocols(["http/1.1", "h2"])
        self._random = random
        self._nursery: trio.Nursery | None = None
        #: The term of the latest master that it knows of. None for a single node.
        self.epoch: Epoch | None = None
        #: Returns the nodes of its cluster.
        self.members: Callable[[], Sequence[Member]] = lambda: [self.member()]
        self._connections: dict[Connection, None] = {}
        self._all_ended = trio.lowlevel.ParkingLot()
        # Bytes of the connections that have ended.
        self._received = self._sent = 0
        self._scheduler = Scheduler()
        self._injector = FaultInjector(self._scheduler)
        self._committer = make_committer(service.store.storage, run_sync, self._injector.go_on, self._release)
        service.groups.keep_time(self._scheduler.after, trio.current_time, lambda: self._injector.stopped)
        service.scavenging.run_in_steps(self._scheduler.after, lambda: self._injector.stopped)
        service.accounts.after = self._scheduler.after
        if projections:
            committer = self._committer
            service.projections = Projections(
                self.store, service.hub, self._scheduler.after, lambda: committer.is_overloaded
            )
        self.web = web = Web(service, "http" if http_tls is None else "https")
        Pages(service, self, web, gossips=gossips)
        UserPages(service, web)
        GroupPages(service.groups, self.store.version, web, self._peer_of)
        if service.projections is not None:
            ProjectionPages(service.projections, self.store, web)
        self._insecure = insecure
        self._http = HttpConnections(web, self._injector, self._committer, self._serve_grpc)
        #: Fault injection for tests, for example `node.faults.pause()`.
        self.faults = Faults(
            service, self._connections, self._http, self._injector, scheduler=self._scheduler, random=random
        )

    def __repr__(self) -> str:
        return f"<Node {self.store.version.name} at {self.host}:{self.port}, {len(self._connections)} connections>"

    @property
    def version(self) -> str:
        """The full version of the imitated server: "5.0.11" if the node was opened as "5.0"."""
        return self.store.version.name

    @property
    def settings(self) -> Settings:
        """Settings to connect as admin, with the password that the node was opened with."""
        password = self._service.users["admin"].password
        http_port = self.http_port or _DEFAULT_HTTP_PORT
        return Settings(
            host=self.host,
            port=self.port if self.store.version.has_tcp else http_port,
            http_host=_NOWHERE if self.http_port is None else "",
            http_port=http_port,
            grpc=not self.store.version.has_tcp,
            username="admin",
            password=password,
        )

    @property
    def connection_string(self) -> str:
        """The URL to connect as admin: `esdb://…` if the node offers gRPC, otherwise `eventstore://…`."""
        password = quote(self._service.users["admin"].password, safe="")
        host = f"[{self.host}]" if ":" in self.host else self.host
        if self.http_port is None or not self.store.version.has_grpc or find_spec("h2") is None:
            web = f"http_host={_NOWHERE}" if self.http_port is None else f"http_port={self.http_port}"
            return f"eventstore://admin:{password}@{host}:{self.port}?{web}{'&tls=true' if self._tls else ''}"
        tls = "false" if self._http_tls is None else "true"
        return f"esdb://admin:{password}@{host}:{self.http_port}?tls={tls}"

    def name_ports(self, index: int) -> None:
        """Add `index` to the default ports, so that the nodes of a cluster without sockets can be told apart."""
        self.port, self.http_port = self.port and self.port + index, _DEFAULT_HTTP_PORT + index

    @property
    def web_address(self) -> str:
        """The URL of the web interface."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{'http' if self._http_tls is None else 'https'}://{host}:{self.http_port}"

    def cut_connections(self) -> None:
        """Close all connections without warning."""
        self._http.cut()
        for connection in self._connections:
            connection.cut()

    # Gossip and statistics

    @property
    def endpoints(self) -> Endpoints:
        """The addresses that it advertises in gossip."""
        http = self.http_port or 0
        return Endpoints(self.host, self.port, http) if self._tls is None else Endpoints(self.host, 0, http, self.port)

    def member(self) -> Member:
        """Return its own entry in gossip."""
        log, epoch = self.store.log, self.epoch or Epoch(0, 0, self._epoch)
        state, now = self._service.state, self.store.now()
        return Member(self._instance, now, state, self.endpoints, log.last, log.end, epoch)

    @cached_property
    def _instance(self) -> UUID:
        return UUID(bytes=self._random.randbytes(16), version=4)

    @cached_property
    def _epoch(self) -> UUID:
        return UUID(bytes=self._random.randbytes(16), version=4)

    def traffic(self) -> Sequence[Traffic]:
        """Return the byte counts of each open connection."""
        return [connection.traffic for connection in self._connections]

    def _peer_of(self, client: Client) -> str:
        return next((one.traffic.peer for one in self._connections if one.client is client), "")

    def traffic_of_all(self) -> tuple[int, int]:
        """Return the bytes received and sent since it started."""
        traffic = self.traffic()
        return self._received + sum(one.received for one in traffic), self._sent + sum(one.sent for one in traffic)

    # Connections

    async def connect(self, host: str, port: int) -> trio.abc.Stream:
        """Open an in-memory stream to this node. Pass this method as `connect=` to `open_connection`.

        `host` is ignored. `http_port` leads to the web interface, any other port to the TCP protocol. If that port uses
        TLS, so does the stream. Raises `ConnectionRefusedError` if the node has stopped or a fault refuses connections.
        Cancelling leaves no connection behind.
        """
        await trio.lowlevel.checkpoint()
        faults = self.faults
        if self._nursery is None or (faults.refuses_http if port == self.http_port else faults.refuses_connections):
            reason = "the node was closed" if self._nursery is None else "a fault of the node refuses connections"
            raise ConnectionRefusedError(f"nothing listens at {host}:{port}: {reason}")
        if port != self.http_port and not self.store.version.has_tcp:
            msg = f"nothing listens at {host}:{port}: version {self.version} only has its port {self.http_port}"
            raise ConnectionRefusedError(msg)
        ours, theirs = memory_connection()
        if port == self.http_port:
            self._nursery.start_soon(self._serve_http, ours)
        else:
            self._nursery.start_soon(self._serve, self._admit(ours))
        return theirs

    def _admit(self, stream: trio.abc.Stream) -> Connection:
        stream = stream if self._tls is None else secured(stream, self._tls)
        connection = Connection(self._service, stream, self._random, self._injector, self._committer)
        self._connections[connection] = None
        return connection

    def _release(self) -> None:
        for connection in self._connections:
            connection.release()

    async def _serve_socket(self, stream: trio.SocketStream) -> None:
        if self.faults.refuses_connections:
            await reset(stream)
        else:
            await self._serve(self._admit(stream))

    async def _serve_http_socket(self, stream: trio.SocketStream) -> None:
        await (reset if self.faults.refuses_http else self._serve_http)(stream)

    async def _serve_http(self, stream: trio.abc.Stream) -> None:
        if self._http_tls is not None:
            # A paused process does not answer the handshake.
            await self._injector.go_on()
            stream = secured(stream, self._http_tls)
        await self._http.serve(stream)

    @cached_property
    def _grpc(self) -> GrpcServer:
        # Imported late, because `h2` is optional.
        from trio_extreme.embedded.grpc.core import Core  # noqa: PLC0415
        from trio_extreme.embedded.grpc.server import GrpcServer  # noqa: PLC0415

        return GrpcServer(
            Core(self._service, self, self._committer, self._injector, self._random, insecure=self._insecure)
        )

    async def _serve_grpc(self, stream: trio.abc.Stream) -> None:
        """Serve gRPC, or hang up if the version is too old for it or `h2` is not installed."""
        if self.store.version.has_grpc and find_spec("h2") is not None:
            await self._grpc.serve(stream, self._http.grpc)
        else:
            await trio.aclose_forcefully(stream)

    async def _serve(self, connection: Connection) -> None:
        try:
            if self._tls is not None:
                await self._injector.go_on()
            await connection.run()
        finally:
            # `half_open` may have removed it already.
            self._connections.pop(connection, None)
            self._received += connection.traffic.received
            self._sent += connection.traffic.sent
            self._injector.forget(connection)
            self._all_ended.unpark_all()

    async def _listen(self, nursery: trio.Nursery, port: int | None, http_port: int | None) -> None:  # noqa: ASYNC910 - only waits if there are sockets
        if http_port is None:
            self.http_port = None
        if port is None:
            if self.host == _LOCAL:
                self.host = _NOWHERE
            return  # noqa: ASYNC910 - as above
        if self.store.version.has_tcp:
            self.port = await nursery.start(listen, self.host, port, self._serve_socket, nursery)
        if http_port is not None:
            self.http_port = await nursery.start(listen, self.host, http_port, self._serve_http_socket, nursery)

    async def _run(
        self, port: int | None, http_port: int | None, *, task_status: trio.TaskStatus[trio.CancelScope]
    ) -> None:
        """Run the node until the reported scope is cancelled.

        The scope is shielded, because a client in a cancelled block still needs its server for its last acks.
        """
        with trio.CancelScope() as scope:
            async with open_plain_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self._scheduler.run)
                if self._committer.is_needed:
                    nursery.start_soon(self._committer.run)
                    # A new log starts with records of its own.
                    await self._committer.wait_durable()
                if self._service.projections is not None:
                    self._service.projections.wake()
                await self._listen(nursery, port, http_port)
                task_status.started(scope)
                # If `start` was just cancelled, its caller never gets the scope, so it must not be shielded.
                await trio.lowlevel.checkpoint_if_cancelled()
                scope.shield = True
                try:
                    await trio.sleep_forever()
                finally:
                    # After a storage error the node ends before its block does, and must refuse connections.
                    self._nursery = None

    def _shut_down(self) -> None:
        self._nursery = None
        self.faults.clear()
        self._http.cut()
        for connection in self._connections:
            connection.shut_down()

    async def _wait_closed(self) -> None:  # noqa: ASYNC910 - only waits if clients are connected
        while self._connections:
            await self._all_ended.park()


@asynccontextmanager
async def running(*nodes_and_ports: tuple[Node, int | None, int | None]) -> AsyncIterator[None]:
    """Run each node on its TCP and HTTP port, and shut them all down at the end of the block."""
    nodes = [node for node, _, _ in nodes_and_ports]
    async with open_plain_nursery() as nursery:
        scopes: list[trio.CancelScope] = []
        try:
            for node, port, http_port in nodes_and_ports:
                scopes.append(await nursery.start(node._run, port, http_port))  # noqa: SLF001 - not for users of `Node`
            yield
        finally:
            with trio.move_on_after(_CLOSING_TIME, shield=True):
                for node in nodes:
                    node._shut_down()  # noqa: SLF001
                for node in nodes:
                    await node._wait_closed()  # noqa: SLF001
            for scope in scopes:
                scope.cancel()


@asynccontextmanager
async def open_node(
    *,
    port: int | None = 0,
    http_port: int | None = 0,
    host: str = _LOCAL,
    version: str = "4.1.1",
    path: str | os.PathLike[str] | None = None,
    users: Mapping[str, User] | None = None,
    tokens: Mapping[str, str] | None = None,
    tls: SSLContext | None = None,
    http_tls: SSLContext | None = None,
    insecure: bool = False,
    projections: bool = False,
    gossip_on_single_node: bool = False,
    now: Callable[[], float] = time.time,
    random: Random | None = None,
    run_sync: RunSync | None = None,
) -> AsyncIterator[Node]:
    """Run a node in this process that answers like a real server of `version`.

    `version` is one of `VERSIONS`, or "26.1", which speaks only gRPC. With `path`, events are stored in an SQLite file,
    created if necessary, and acknowledged writes survive a crash or power cut. Otherwise they are in memory.

    The node listens on `port` of `host`; 0 picks a free port. With `port=None` it opens no sockets, and clients use
    `connect=node.connect`, which works under a mock clock. The web interface is on `http_port`; 0 picks a free port,
    and None turns it off. From 20.10 on, that port also serves gRPC: see `node.connection_string`. Earlier versions
    serve `/gossip` only with `gossip_on_single_node`. `tls` and `http_tls` are contexts with a certificate, and make
    the two ports accept only TLS.

    The users `admin` and `ops` have the password `changeit`. `users` adds more by login name, or changes these two.
    `tokens` maps bearer tokens to login names, from 20.10 on. With `insecure`, credentials are ignored over gRPC, as on
    a server started with `--insecure`.

    `projections` runs the standard projections, which write `$ce-…`, `$et-…` and others two milliseconds after each
    append. `now` returns seconds since 1970, for the dates of events and `$maxAge`, and `random` generates ids. With
    both and no sockets, the node is deterministic. `run_sync` runs disk writes, by default in a thread; under a mock
    clock pass `run_inline`, because that clock does not wait for threads.

    Leaving the block closes all connections within half a second, and then the file. Raises `OSError` if the node
    cannot listen, `InvalidArgument` for an invalid version, user or token, and `StorageError` if the file cannot be
    used; the file then stays unchanged. A full disk or damage found later ends the block with `StorageError` too.
    """
    random = random or Random()  # noqa: S311 - ids, not secrets
    run_sync = run_sync or in_a_thread()
    model = find_version(version)
    check_addresses(model, port, http_port, tls)
    accounts = with_default_users(users or {})
    known_tokens = check_tokens(tokens or {}, accounts, model)
    async with open_storage(path, model, run_sync) as storage:
        store = Store(model, storage=storage, now=now, random=random)
        service = Service(store, accounts, known_tokens)
        gossips = gossip_on_single_node or model.gossips_alone
        node = Node(
            service,
            host,
            random,
            run_sync,
            projections=projections,
            gossips=gossips,
            tls=tls,
            http_tls=http_tls,
            insecure=insecure,
        )
        async with running((node, port, http_port)):
            yield node


def check_addresses(version: ServerVersion, port: int | None, http_port: int | None, tls: SSLContext | None) -> None:
    """Raise `InvalidArgument` if a version without TCP cannot run with these arguments."""
    if version.has_tcp:
        return
    reason = f"a server {version.name} has no TCP port"
    if find_spec("h2") is None:
        msg = f"version: {version.name} speaks only gRPC, which needs the package h2: pip install h2"
    elif port:
        msg = f"port: {port} leads nowhere, since {reason}; give `http_port` instead"
    elif tls is not None:
        msg = f"tls: {reason}; give `http_tls` instead"
    elif http_port is None and port is not None:
        msg = f"http_port: None leaves no port at all, because {reason}; 0 picks a free one"
    else:
        return
    raise InvalidArgument(msg)


def check_tokens(tokens: Mapping[str, str], users: Mapping[str, User], version: ServerVersion) -> Mapping[str, str]:
    """Validate the tokens and return them. Errors never show a token."""
    if tokens and not version.takes_tokens:
        first = next(known.short for known in VERSIONS.values() if known.takes_tokens)
        msg = f"tokens: version {version.name} does not support them; open the node with version={first!r} or later"
        raise InvalidArgument(msg)
    for token, login in tokens.items():
        Credentials(token=token)
        if login not in users:
            msg = f"tokens: one belongs to the unknown user {login!r}; the users are {', '.join(users)}"
            raise InvalidArgument(msg)
    return tokens
