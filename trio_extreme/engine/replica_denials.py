"""Tells a real denial from that of a read-only replica which has not copied the grant yet, by asking the leader.

Such a replica reports the same state while it copies the log as afterwards, and the gossip over gRPC has no positions.
`RequestManager` calls this for each denied read or subscription.

Rule 1: the leader is asked over a second connection, at the address that it advertises. The replica would deny a
request before it redirects it.
Rule 2: a denial is retried while the leader allows the read, and while there is no leader.
Rule 3: if a live leader cannot be asked, its previous answer counts. Without one, the denial is raised, with a note.
Otherwise no real denial would ever reach a program that can only reach the replica.
"""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any, NamedTuple

import trio

from trio_extreme.engine.codec import EncodedCredentials
from trio_extreme.engine.current_session import CurrentSession
from trio_extreme.engine.nodes import NodeAddress, locate
from trio_extreme.engine.pending import PendingRequest
from trio_extreme.errors import AccessDenied, NotReady, StreamDeleted, StreamNotFound, TrioExtremeError
from trio_extreme.model.nodes import Endpoint
from trio_extreme.model.settings import Settings
from trio_extreme.model.values import ALL, Position
from trio_extreme.operations.base import Operation
from trio_extreme.operations.reading import LAST, ReadAll, ReadOne, ReadPage, ReadStream
from trio_extreme.operations.subscribing import Subscribe
lazy from trio_extreme.engine.requests import RequestManager

_ASK_INTERVAL = 10.0
"""Seconds for which an answer counts, so that retries do not each open a connection."""

_KEPT_FOR = 60.0


class _Answer(NamedTuple):
    """The result of asking the leader for one user and stream."""

    at: float
    may_pass: bool
    #: Why the leader could not be asked; empty if it has answered.
    problem: str = ""


class ReplicaDenials:
    """The leader's recent answers for one connection."""

    def __init__(
        self,
        settings: Settings,
        current: CurrentSession,
        connect_to_leader: Callable[[NodeAddress], AbstractAsyncContextManager[RequestManager]],
    ) -> None:
        self._settings = settings
        self._current = current
        self._connect_to_leader = connect_to_leader
        self._answers: dict[tuple[EncodedCredentials, str], _Answer] = {}

    async def may_pass(self, request: PendingRequest[Any], denial: AccessDenied) -> bool:
        """Return whether a denied request is worth a retry."""
        operation = request.operation
        session = self._current.alive
        members = () if session is None else session.replica_gossip
        if not members or not isinstance(operation, ReadOne | ReadPage | Subscribe) or operation.is_in_background:
            return False  # noqa: ASYNC910 - the denial was waited for
        leader = next((member.http for member in members if member.is_master), None)
        if leader is None:
            return True  # noqa: ASYNC910 - as above
        key = request.credentials, operation.stream or ALL
        answer = self._find_answer(key, _ASK_INTERVAL)
        if answer is None:
            answer = await self._ask(leader, key, request.deadline)
            self._answers = {each: old for each, old in self._answers.items() if old.at > answer.at - _KEPT_FOR}
            self._answers[key] = answer
        if answer.problem and not answer.may_pass:
            denial.add_note(
                "A read-only replica also denies this until it has copied the log. The leader could not be asked "
                f"whether the user has the permission: {answer.problem}"
            )
        return answer.may_pass  # noqa: ASYNC910 - as above

    def _find_answer(self, key: tuple[EncodedCredentials, str], max_age: float) -> _Answer | None:
        answer = self._answers.get(key)
        return answer if answer is not None and trio.current_time() < answer.at + max_age else None

    async def _ask(self, leader: Endpoint, key: tuple[EncodedCredentials, str], deadline: float) -> _Answer:
        deadline = min(deadline, trio.current_time() + self._settings.attempt_timeout)
        try:
            async with self._connect_to_leader(locate(self._settings, leader, is_master=True)) as requests:
                await _read_from(requests, *key, deadline)
        except AccessDenied:
            return _Answer(trio.current_time(), may_pass=False)  # noqa: ASYNC910 - the call has waited
        except NotReady:
            # The leader is starting or resigning, so it is asked again.
            pass
        except Exception as error:  # noqa: BLE001 - the program's `endpoint_map` need not know the leader
            previous = self._find_answer(key, _KEPT_FOR)
            # The text of an error from the program's function may hold a secret.
            problem = str(error) if isinstance(error, TrioExtremeError) else type(error).__name__
            return _Answer(trio.current_time(), previous is not None and previous.may_pass, problem)  # noqa: ASYNC910 - as above
        return _Answer(trio.current_time(), may_pass=True)  # noqa: ASYNC910 - as above


async def _read_from(requests: RequestManager, credentials: EncodedCredentials, stream: str, deadline: float) -> None:
    """Make the smallest read that needs the permission to read a stream, or `ALL`."""
    probe: Operation[Any]
    if stream == ALL:
        probe = ReadAll(Position(LAST, LAST), 1, backwards=False, resolve_links=False, require_master=False)
    else:
        probe = ReadStream(stream, LAST, 1, backwards=True, resolve_links=False, require_master=False)
    request = PendingRequest[Any](probe, credentials, deadline, requests.limiter, requests.codec)
    try:
        await requests.enter(request)
        with suppress(StreamNotFound, StreamDeleted):
            await requests.answer(request)
    finally:
        requests.abandon(request)
