"""The advisory locks of one replica. They are all on one connection, and end with it."""

from __future__ import annotations

from trio_extreme.checkpoints.sql.postgres.session import PostgresSession
from trio_extreme.listeners.partitions.layouts import Layout
from trio_extreme.listeners.partitions.rebalancing import Census


class Locks:
    """Takes and reads the locks of a listener. Replicas of different releases must give them the same names."""

    def __init__(self, session: PostgresSession, asked: Layout, key_version: str) -> None:
        #: The server's process id for the connection, by which the others know this replica.
        self.replica = session.connection.pid
        #: The partitions that this replica owns.
        self.owned: set[int] = set()
        self.is_halting = False
        self._session = session
        self._asked = asked
        self._key_version = key_version

    async def announce(self) -> None:
        """Say what this replica asks for. It counts once it has joined."""
        for topic in (_key(self._key_version), _layout(self._asked)):
            await self._session.try_lock(self._name(topic), shared=True)

    async def try_join(self) -> bool:
        """Share the lock that a listener without partitions holds alone. Return False while one does."""
        return await self._session.try_lock(shared=True)

    async def set_halting(self, *, is_halting: bool) -> None:
        if is_halting != self.is_halting:
            self.is_halting = is_halting
            change = self._session.try_lock if is_halting else self._session.unlock
            await change(self._name("halt"), shared=True)

    async def try_take(self, number: int) -> bool:
        if await self._session.try_lock(self._name(_partition(number))):
            self.owned.add(number)
        return number in self.owned

    async def release(self, number: int) -> None:
        self.owned.remove(number)
        await self._session.unlock(self._name(_partition(number)))

    async def adopt(self, session: PostgresSession) -> None:
        """Mark a connection for transactions as this replica's."""
        # In this order, so that it never looks abandoned.
        for topic in (_connection_of(self.replica), "connection"):
            await session.try_lock(self._name(topic), shared=True)

    async def take_census(self, stored: Layout) -> Census:
        """Return who holds which lock, and end the connections of replicas that are gone."""
        session, by_key = self._session, await self._session.lock_holders()

        def holders(topic: str) -> set[int]:
            return by_key[session.key_of(self._name(topic))]

        replicas = by_key[session.key_of(session.name)]
        # A replica that froze in a pipeline or a COPY would keep its partition's row locked: no timeout runs there.
        for pid in holders("connection").difference(*(holders(_connection_of(each)) for each in replicas)):
            await session.terminate(pid)
        return Census(
            replicas=list(replicas),
            suited=list(replicas if stored.partitions == 1 else replicas & holders(_key(stored.key_version))),
            have_one_key=replicas <= holders(_key(self._key_version)),
            is_layout_wanted=bool(replicas & holders(_layout(stored))),
            is_halted=bool(replicas & holders("halt")),
            owned={number for number in range(stored.partitions) if holders(_partition(number))},
        )

    def _name(self, topic: str) -> str:
        return f"{self._session.name}:partitions:{topic}"


def _key(version: str) -> str:
    return f"key {version}"


def _layout(layout: Layout) -> str:
    return f"layout {layout.partitions} {layout.key_version}"


def _partition(number: int) -> str:
    return f"owner of {number}"


def _connection_of(replica: int) -> str:
    return f"connection of {replica}"
