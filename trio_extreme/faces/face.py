"""The base classes of faces: objects in a user's thread that stand for objects in Trio's."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from types import FrameType
from typing import Any, ClassVar, Self

from trio_extreme.errors import InvalidArgument
from trio_extreme.faces.arguments import prepare
from trio_extreme.faces.calls import Call
from trio_extreme.faces.home import Home
from trio_extreme.faces.on_threads import ThreadCall
from trio_extreme.faces.sources import GroupSource, Source, Wanted
from trio_extreme.model.groups import NakAction, check_nak
from trio_extreme.reading.readers import Batches
from trio_extreme.reading.subscription import WithNotices

_renewing = threading.RLock()


class Face:
    """Stands for one object, in the process that made it."""

    _call: ClassVar[type[Call]]
    _original: ClassVar[type]
    #: The face for each class of the library.
    _faces: ClassVar[dict[type, type[Face]]]

    def __init__(self, home: Home, target: Any) -> None:
        self._bound = home, target

    def __repr__(self) -> str:
        return repr(self._bound[1])

    def __class_getitem__(cls, _: object) -> type[Self]:
        return cls

    def _bind(self) -> tuple[Home, Any]:
        """Return the object, and where it lives."""
        self._bound[0].check_process()
        return self._bound

    def _face_of(self, home: Home, value: Any) -> Any:
        """Return a value of the library as the user gets it."""
        for kind in type(value).__mro__:
            if kind in self._faces:
                return self._faces[kind](home, value)
        return value

    async def _call_async(self, name: str, args: Sequence[Any], options: Mapping[str, Any]) -> Any:
        home, target = self._bind()
        args, options = prepare(getattr(self._original, name), args, options, partial(self._face_of, home))
        return await self._call(home, partial(getattr(target, name), *args, **options)).wait()

    def _call_plain(self, name: str, args: Sequence[Any], options: Mapping[str, Any]) -> Any:
        home, target = self._bind()
        method = partial(getattr(target, name), *args, **options)
        returns = getattr(self._original, name).__annotations__["return"].partition("[")[0]
        if returns == "None" and not args and not options:
            # Without waiting, so that a signal handler can call it.
            return home.thread.post(method)
        if any(kind.__name__ == returns for kind in self._faces):
            # It only checks its arguments and makes an object.
            return self._face_of(home, method())

        async def in_trio() -> Any:
            return method()

        return (
            method()
            if home.thread.is_current
            else ThreadCall.complete(ThreadCall(home, in_trio, needs_block=False).wait())
        )


class Lasting(Face):
    """Stands for an object that is made again whenever its connection is: after a fork, or a failed opening."""

    def __init__(self, make: Callable[[Home], Any], find_home: Callable[[], Home]) -> None:
        self._make = make
        self._find_home = find_home
        home = find_home()
        super().__init__(home, make(home))

    def _bind(self) -> tuple[Home, Any]:
        if self._find_home() is not self._bound[0]:
            with _renewing:
                if (home := self._find_home()) is not self._bound[0]:
                    self._bound = home, self._make(home)
        return self._bound


class OnConnection(Lasting):
    """Stands for an object that users make from a connection."""

    def __init__(self, conn: Any, *args: Any, **options: Any) -> None:
        if type(conn).__name__ != "Connection" or type(conn).__module__ != self._call.module:
            kind = f"{type(conn).__module__}.{type(conn).__name__}"
            raise InvalidArgument(f"conn must come from {self._call.module}.open_connection, not be a {kind}")

        def make(home: Home) -> Any:
            constructor = self._original.__init__  # type: ignore[misc]
            positional, named = prepare(constructor, [conn._bind()[1], *args], options, partial(self._face_of, home))  # noqa: SLF001
            return self._original(*positional, **named)

        super().__init__(make, conn._find_home)  # noqa: SLF001 - another of the same class


class Block(Face):
    """Stands for a context manager."""

    async def _enter(self) -> Self:
        home, target = self._bind()
        call = self._call(home, target.__aenter__)
        try:
            await call.wait()
        except BaseException as error:
            if call.has_returned:
                await self._leave(error)  # noqa: ASYNC102 - no Trio
            raise
        return self

    async def _leave(self, error: BaseException | None) -> None:
        home, target = self._bound
        if error is not None and (home.thread.is_inherited or sys.is_finalizing()):
            return
        home.check_process()
        call = self._call(home, partial(target.__aexit__, None if error is None else type(error), error, None))
        if home.thread.is_current:
            # The garbage collector has closed a generator.
            call.start()
        else:
            await call.wait()


class Root(Lasting, Block):
    """Stands for a connection or an `Admin`. It opens at the start of its block, or at its first call."""

    def __init__(self, make: Callable[[Home], Any]) -> None:
        self._home = Home()
        self._is_closed = False
        super().__init__(make, self._current_home)

    def _current_home(self) -> Home:
        home = self._home
        if home.thread.is_inherited or (home.failure is not None and not self._is_closed):
            with _renewing:
                if self._home is home:
                    self._home = Home()
                    self._home.is_closed = self._is_closed
        return self._home

    async def _enter(self) -> Self:
        if self._is_closed:
            raise RuntimeError(f"this {type(self).__name__} was closed; open another")
        home, _ = self._bind()
        try:
            await self._call(home, home.open, needs_block=False).wait()
        except BaseException as error:
            if home.failure is None:
                await self._leave(error)  # noqa: ASYNC102 - no Trio
            raise
        return self

    async def _leave(self, error: BaseException | None) -> None:
        self._is_closed = True
        home = self._home
        if home.thread.is_inherited or sys.is_finalizing():
            return
        call = self._call(home, partial(home.close, hurry=error is not None), needs_block=False)
        if home.calls and self._call.is_nested():
            # It would wait for the call that waits for this one.
            call.start()
        else:
            await call.wait()


class Iterating(Face):
    """Stands for an iterator."""

    #: Seconds between two checkpoints while events are ready.
    _turn: ClassVar[float]

    def __init__(self, home: Home, target: Any, source: Any = None, wanted: Wanted = Wanted.EVENTS) -> None:
        super().__init__(home, target)
        self._source = source or (target if isinstance(target, GroupSource) else Source(target))
        self._wanted = wanted
        self._turn_ends = 0.0

    def _face_of(self, home: Home, value: Any) -> Any:
        wanted = {Batches: Wanted.LISTS, WithNotices: Wanted.NOTICES_TOO}[type(value)]
        return self._faces[type(value)](home, value, self._source, wanted)  # type: ignore[call-arg]

    def _begin_loop(self) -> Self:
        self._source.begin_loop()
        return self

    def _ask(self, frame: FrameType) -> Coroutine[Any, Any, Any]:
        """Say who asks before anything is awaited: `asyncio.wait_for` may await it in a task of its own."""
        self._bound[0].check_process()
        return self._next(self._source.ask(frame))

    async def _next(self, asker: Any) -> Any:
        source = self._source
        if time.monotonic() >= self._turn_ends:
            await self._call.checkpoint()
            self._turn_ends = time.monotonic() + self._turn
        while (item := source.take(self._wanted, asker)) is None:
            if source.is_complete:
                raise StopAsyncIteration
            try:
                await self._call(self._bound[0], partial(source.fill, self._wanted)).wait()
            except BaseException:
                source.give_up()
                raise
        return item


class Subscribing(Iterating, Block):
    """Stands for a subscription."""

    async def _enter(self) -> Self:
        await super()._enter()
        self._source.begin()
        return self

    async def _leave(self, error: BaseException | None) -> None:
        self._source.end()
        await super()._leave(error)

    def _own_cancel(self) -> None:
        self._source.is_cancelled = True
        self._call_plain("cancel", (), {})

    async def _own_ack(self, *events: Any) -> None:
        self._bind()[1].settle(events, None)

    async def _own_nak(self, *events: Any, action: NakAction = NakAction.RETRY, message: str = "") -> None:
        self._bind()[1].settle(events, check_nak(action, message))


def _after_fork() -> None:
    global _renewing  # noqa: PLW0603 - a thread of the parent may have held it
    _renewing = threading.RLock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
