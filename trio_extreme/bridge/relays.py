"""Lets the library, in Trio's background thread, call a user's handlers and checkpoint stores in the user's thread.

In the asyncio and blocking APIs, the user's code must run in the caller's asyncio loop or thread. So `arguments.py`
replaces each such function or store with a relay. The library awaits a relay like any async function. The relay sends
the call to the user's thread as a `Callback` (`calls.py`), and returns its result or raises its error. If the library's
code already runs there, as during a batch, the relay calls the function directly.

Rule 1: a relay shows the repr of the original, and the signature of a function, so checks and errors name the user's
code.
Rule 2: a user's context manager that was entered is also left, even after a cancellation.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from contextvars import Context, copy_context
from dataclasses import dataclass
from functools import partial
from inspect import Signature, isawaitable
from typing import Any, cast

import trio

from trio_extreme.bridge.calls import Call, current_call
from trio_extreme.bridge.handler_calls import UserFunction, call_in_turn, current_handler_run
from trio_extreme.checkpoints.base import Checkpoints, is_uninstantiated
from trio_extreme.checkpoints.drivers.framework import FrameworkTransaction, Hook, Tolerated
from trio_extreme.checkpoints.sql.session import CLEANUP_TIME
from trio_extreme.checkpoints.transactional import TransactionalCheckpoints
from trio_extreme.listeners.handlers import (
    STOP,
    CombinedHandlers,
    Handlers,
    Model,
    has_own_call,
    ignore,
)
from trio_extreme.listeners.handlers.base import Plan
from trio_extreme.model.events import Event
from trio_extreme.model.user_functions import signature_of
from trio_extreme.net.contexts import run_in


@dataclass(frozen=True, slots=True, repr=False)
class Relay(UserFunction):
    """Calls a function where the caller is. It shows the function's signature and repr, which errors name."""

    #: True for a function that may be plain under asyncio too.
    may_be_plain: bool = False
    #: True if several calls are meant to run at a time.
    is_concurrent: bool = False
    #: True if each call gets its own copy of the context variables. The methods of a store share theirs.
    is_isolated: bool = False

    def __repr__(self) -> str:
        return repr(self.function)

    @property
    def __wrapped__(self) -> Callable[..., Any]:
        return self.function

    @property
    def __signature__(self) -> Signature | None:
        try:
            return signature_of(self.function)
        except ValueError:
            return None

    def __call__(self, *args: Any) -> Awaitable[Any]:
        if args and isinstance(transaction := args[-1], FrameworkTransaction):
            # In a batch, this runs where the caller is already.
            if not transaction.is_in_caller:
                return transaction.run_in_caller(partial(self, *args))
            context = copy_context()
            return run_in(context, partial(self._call_with_db, transaction, context, args[:-1]))
        if current_handler_run.get() is not None:
            return call_in_turn([(self, args[0])], *args[1:])
        call = current_call.get()
        function = partial(self._call, call.result_of, args)
        return call.callback(call, function, is_isolated=self.is_isolated, is_concurrent=self.is_concurrent).wait()

    async def _call_with_db(self, transaction: FrameworkTransaction, context: Context, args: tuple[Any, ...]) -> Any:
        """Call the function with the `db` of a framework, and flush that in its context, which hooks may read."""
        call = cast("Call", transaction.caller)
        connection = transaction.connection
        if call.loop is None:
            # Nothing else ends a long batch of blocking code.
            await call.checkpoint()
        result = await call.result_of(self.function, self._invoke((*args, connection.open_db())), self.argument)
        if result is not STOP and (hook := await connection.close_db()) is not None:
            transaction.hooks.append(partial(_run_hook, context, hook))
        return result

    def _invoke(self, args: tuple[Any, ...]) -> Any:
        try:
            return self.function(*args)
        except TypeError:
            self.check_arguments(args)
            raise

    async def _call(self, result_of: Callable[..., Awaitable[Any]], args: tuple[Any, ...]) -> Any:
        result = self._invoke(tuple(map(self.convert, args)))
        if not self.may_be_plain:
            return await result_of(self.function, result, self.argument)
        if isawaitable(result):
            result = await result_of(self.function, result, self.argument)
        # The body of a generator is the user's code too.
        return list(result) if isinstance(result, Iterator) else result


async def _run_hook(context: Context, hook: Hook, tolerated: Tolerated) -> list[Exception]:
    return await run_in(context, partial(hook, tolerated))


class RelayedHandlers(Handlers):
    """`Handlers` whose functions are relayed. An event that has none stays in Trio's thread."""

    def __init__(self, handlers: Handlers, relay: Callable[[Callable[..., Any]], Relay]) -> None:
        super().__init__()
        self._handlers = handlers
        self._relay = relay
        # By the `id` of its function, which it keeps alive. Not every callable can be hashed.
        self._relays: dict[int, Relay] = {}
        self._is_plain = not has_own_call(handlers)
        if self._is_plain:
            # The events of these types can be decoded before the thread switch.
            self._by_type = handlers._by_type  # noqa: SLF001 - the same class

    def __repr__(self) -> str:
        return repr(self._handlers)

    @property
    def __wrapped__(self) -> Handlers:
        """The object whose functions listeners check, and name in the log."""
        return self._handlers

    @staticmethod
    def _combine(models: list[Model]) -> Handlers:
        return _CombinedRelays(models)

    def _has_function_for(self, event: Event) -> bool:
        return not self._is_plain or self._handlers._has_function_for(event)  # noqa: SLF001 - the same class

    def _has_own_decoding(self, event: Event) -> bool:
        return self._is_plain and self._handlers._has_own_decoding(event)  # noqa: SLF001 - the same class

    def _find(self, event: Event) -> tuple[Callable[..., Awaitable[object]], Event]:
        if not self._is_plain:
            return self._relay(self._handlers), event
        handler, event = self._handlers._find(event)  # noqa: SLF001 - the same class
        if handler is ignore:
            return handler, event
        return self._relays.get(id(handler)) or self._relay_once(handler), event

    def _plan_event_type(self, event: Event) -> Plan | None:
        plan = self._handlers._plan_event_type(event) if self._is_plain else None  # noqa: SLF001 - the same class
        return None if plan is None else [(self._relay_once(function), decode) for function, decode in plan]

    def _relay_once(self, handler: Callable[..., Any]) -> Relay:
        if id(handler) not in self._relays:
            self._relays[id(handler)] = self._relay(handler)
        return self._relays[id(handler)]


class _CombinedRelays(CombinedHandlers):
    """The result of `Handlers.all`, with a relay around each function."""

    async def _call_each(self, calls: list[tuple[Callable[..., Any], Event]], event: Event, /, *more: Any) -> object:
        """Call the functions of an event with one switch to the caller's thread."""
        call_each = partial(super()._call_each, calls, event, *more)
        relays = [callee for callee, _ in calls if isinstance(callee, Relay)]
        # A wrapper of the library, as for tracing, expects Trio's thread. A framework's store switches by itself.
        can_share = len(relays) == len(calls) > 1 and not (more and isinstance(more[-1], FrameworkTransaction))
        if can_share and current_handler_run.get() is None:
            return await current_call.get().run_handlers(call_each, is_concurrent=relays[0].is_concurrent)
        return await call_each()

    def _call_isolated(self, function: Callable[..., Awaitable[object]], *args: object) -> Awaitable[object]:
        # A relay copies the context variables itself, and checks what the function returns.
        return function(*args)

    def _plan_event_type(self, event: Event) -> Plan | None:
        whole: Plan = []
        for model in self._models:
            plan = None if model.is_opaque else model.handlers._plan_event_type(event)  # noqa: SLF001 - the same class
            if plan is None:
                return None
            whole += [(model.wrap(function), decode) for function, decode in plan]
        return whole


@asynccontextmanager
async def relay_block(method: Callable[..., Any], *args: Any) -> AsyncIterator[Any]:
    """Call a method that returns a context manager, and enter and leave that, all where the caller is."""
    call = current_call.get()
    manager = None

    async def enter() -> Any:
        nonlocal manager
        manager = method(*args)
        return await call.enter(manager)

    def leave(error: BaseException | None) -> Awaitable[Any]:
        return call.callback(call, partial(_leave, call, manager, error), is_cleanup=True).wait()

    entering = call.callback(call, enter)
    try:
        yield await entering.wait()
        # After a cancellation, a transaction is rolled back rather than half committed.
        await trio.lowlevel.checkpoint_if_cancelled()
    except Exception as error:
        if not entering.has_returned or not await leave(error):  # noqa: ASYNC120 - it is a cleanup
            raise
    except BaseException:
        if entering.has_returned:
            with trio.move_on_after(CLEANUP_TIME, shield=True):
                await leave(call.interruption or call.cancellation())
        raise
    else:
        await leave(None)


async def _leave(call: Call, manager: Any, error: BaseException | None) -> Any:
    """Leave a user's context manager. If that raises the error of its block again, it has only let it pass."""
    try:
        return await call.leave(manager, error)
    except BaseException as raised:  # noqa: ASYNC103 - Trio's thread raises it
        if raised is not error:
            raise
        return False  # noqa: ASYNC104 - as above


class RelayedStore(Checkpoints):
    """A user's store. The methods that it inherits from the library run in Trio's thread."""

    def __init__(self, store: Any) -> None:
        self._store = store

    def __repr__(self) -> str:
        return repr(self._store)

    def __str__(self) -> str:
        return str(self._store)

    def _has_own(self, method: str) -> bool:
        found = getattr(getattr(self._store, method, None), "__func__", getattr(self._store, method, None))
        return found not in (None, getattr(Checkpoints, method, None), getattr(TransactionalCheckpoints, method, None))

    async def load(self, name: str) -> str | None:
        text: str | None = await Relay(self._store.load, "checkpoints.load")(name)
        return text

    async def store(self, name: str, checkpoint: str) -> None:
        if self._has_own("store"):
            await Relay(self._store.store, "checkpoints.store")(name, checkpoint)
        else:
            await super().store(name, checkpoint)  # type: ignore[safe-super]

    def hold(self, name: str) -> Any:
        return relay_block(self._store.hold, name) if self._has_own("hold") else super().hold(name)

    def stand_by(self, name: str) -> AbstractAsyncContextManager[Callable[[], Awaitable[bool]]]:
        return self._relay_stand_by(name) if self._has_own("stand_by") else super().stand_by(name)

    @asynccontextmanager
    async def _relay_stand_by(self, name: str) -> AsyncIterator[Callable[[], Awaitable[bool]]]:
        async with relay_block(self._store.stand_by, name) as try_hold:
            yield Relay(try_hold, "the value of checkpoints.stand_by")

    @property
    def _identity(self) -> Any:
        return id(self._store)


class RelayedTransactionalStore(RelayedStore, TransactionalCheckpoints[Any]):
    """A user's store with transactions."""

    def begin(self, name: str) -> AbstractAsyncContextManager[Any]:
        return relay_block(self._store.begin, name)

    async def replace(self, db: Any, name: str, checkpoint: str) -> str | None:
        text: str | None = await Relay(self._store.replace, "checkpoints.replace")(db, name, checkpoint)
        return text

    def transaction(self, name: str, old: str | None, new: str) -> AbstractAsyncContextManager[Any]:
        if self._has_own("transaction"):
            return relay_block(self._store.transaction, name, old, new)
        return super().transaction(name, old, new)


def relay_store(store: Any) -> Any:
    """Return a store for Trio's thread. The library's stores and other objects stay as they are."""
    if is_uninstantiated(store):
        # A relay would hide the mistake from `Listener`.
        return store
    ours = [each for each in type(store).__mro__ if each.__module__.startswith("trio_extreme.")]
    if not hasattr(store, "load") or not {Checkpoints, TransactionalCheckpoints}.issuperset(ours):
        return store
    kind = RelayedTransactionalStore if isinstance(store, TransactionalCheckpoints) else RelayedStore
    # Errors name the class of a store.
    return type(type(store).__name__, (kind,), {})(store)
