"""Reads the state of a node's scavenges: reports and scavenge points in its log, and pages of its web interface."""

import json
import re
from contextlib import suppress
from http import HTTPStatus
from random import Random
from typing import Any

import trio

from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.client.connection import Connection
from trio_extreme.client.transports import transport_for
from trio_extreme.copying.calls import read_events
from trio_extreme.engine.connecting import open_stream
from trio_extreme.engine.nodes import Discovery
from trio_extreme.errors import AccessDenied, TrioExtremeError
from trio_extreme.model.cleartext import may_log_in_at_web
from trio_extreme.model.events import Event
from trio_extreme.model.settings import Settings
from trio_extreme.net.http import Request, exchange
from trio_extreme.net.transport import Address, Connect
from trio_extreme.net.waits import waiting_for

NO_POINT = -1
_INDEX = "$scavenges"
_POINTS = "$scavengePoints"
_STARTED = "$scavengeStarted"
_COMPLETED = "$scavengeCompleted"
_RECENT = 100
"""Reports that are read from the end of a stream. Reports of progress can be written after the one of the end."""
_VERSION = re.compile(r"([0-9]{1,4})\.([0-9]{1,4})")


class Reports:
    """Reads the log of a node. Each read raises `CommandFailed` if it has no answer within `patience` seconds."""

    def __init__(self, conn: Connection, node: str, patience: float) -> None:
        self._conn = conn
        self._node = node
        self._patience = patience

    async def history(self) -> dict[str, bool]:
        """Return the ids of the latest scavenges of all nodes, and whether each has ended. Raises `AccessDenied`."""
        history: dict[str, bool] = {}
        for event in await self._read(_INDEX, _RECENT):
            if event.type in (_STARTED, _COMPLETED) and isinstance(key := _parse(event.data).get("scavengeId"), str):
                history[key] = history.get(key, False) or event.type == _COMPLETED
        return history

    async def end_of(self, id: str) -> dict[str, Any] | None:
        """Return the report of a scavenge's end, if there is one."""
        return next((_parse(event.data) for event in await self.of(id) if event.type == _COMPLETED), None)

    async def of(self, id: str) -> list[Event]:
        """Return the latest reports of a scavenge."""
        # Servers write the rights of operators only after they have answered.
        with suppress(AccessDenied):
            return await self._read(f"{_INDEX}-{id}", _RECENT)
        return []  # noqa: ASYNC910 - the read was refused

    async def last_point(self) -> int | None:
        """Return the number of the last scavenge point, or `NO_POINT`. None if the user may not know, as operators."""
        with suppress(AccessDenied):
            return next((event.number for event in await self._read(_POINTS, 1)), NO_POINT)
        return None  # noqa: ASYNC910 - the read was refused

    async def _read(self, stream: str, count: int) -> list[Event]:
        read = self._conn.read_stream
        with trio.move_on_after(self._patience):
            return await read_events(read, stream, backwards=True, count=count, missing_ok=True, resolve_links=True)
        msg = f"{self._node} has not answered a read of {stream} for {self._patience:g} s"
        raise CommandFailed(msg, "the same command again when the node answers")


class Pages:
    """Asks the web interface of a node. Each method returns None if the page cannot be had."""

    def __init__(self, settings: Settings, connect: Connect) -> None:
        self._settings = settings
        self._connect = connect

    async def version(self) -> tuple[int, ...] | None:
        """Return the first two numbers of the server's version."""
        match = _VERSION.match(str((await self._get("/info", logs_in=False)).get("esVersion")))
        return tuple(map(int, match.groups())) if match else None

    async def current(self) -> str | None:
        """Return the id of the running scavenge, or "" if there is none. Servers have this page from 22.10.1."""
        found = (await self._get("/admin/scavenge/current")).get("scavengeId")
        return found if isinstance(found, str) else None

    async def result_of(self, id: str) -> str | None:
        """Return how a scavenge has ended, if it is the last since the node started. Servers say that from 24.10."""
        last = await self._get("/admin/scavenge/last")
        result = last.get("scavengeResult")
        return result if last.get("scavengeId") == id and result in ("Success", "Stopped", "Errored") else None

    async def _get(self, path: str, *, logs_in: bool = True) -> dict[str, Any]:
        settings = self._settings
        # A single node has one seed at most: the address of its web interface, if the settings show that.
        for seed, name, tls in await Discovery(settings, self._connect, Random(0), transport_for(settings)).seeds():  # noqa: S311 - there is only one
            may_log_in = may_log_in_at_web(settings, self._connect, seed.host, has_tls=bool(tls))
            user = settings.credentials if logs_in and may_log_in else None
            request = Request("GET", path, (("accept", "application/json"),), user=user)
            address = Address(seed.host, seed.port, name)
            waiting = waiting_for(f"an answer from the web interface at {address}")
            with trio.move_on_after(settings.attempt_timeout), suppress(TrioExtremeError), waiting:
                web = settings.replace(tls=tls or None, grpc=False)
                stream = await open_stream(web, self._connect, address, is_http=True)
                try:
                    response = await exchange(stream, str(address), request)
                finally:
                    await trio.aclose_forcefully(stream)
                if response.status == HTTPStatus.OK:
                    return _parse(response.body)
        return {}


def _parse(data: bytes) -> dict[str, Any]:
    with suppress(ValueError, RecursionError):
        if isinstance(members := json.loads(data), dict):
            return members
    return {}
