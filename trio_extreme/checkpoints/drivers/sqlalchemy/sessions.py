"""The sessions that the handlers of `SqlAlchemyCheckpoints` get.

Rule 1: a call of a handler sees nothing of an earlier event's session, also in a batch.
Rule 2: the session is committed when the handler returns. That runs its `before_commit` hooks and flushes it, but
leaves the store's transaction open. So the hooks for the outcome are postponed until the store commits or rolls back:
`after_commit` or `after_rollback`, and `after_transaction_end`, which follows either.
Rule 3: a new session costs half as much as a short statement. So one that has only run statements, and has no object,
hook or changed option, is kept for the next event of its batch. Only its open transaction could tell it from a new
one, and that ends before any method that would notice.
Rule 4: a statement for the store's engine runs on the store's connection. A session that has used any other bind is
never kept, because only its own commit completes the transaction there.
"""

from collections.abc import Callable
from functools import partial
from operator import attrgetter
from string.templatelib import Template
from typing import Any, NoReturn, cast

import sqlalchemy.exc
from sqlalchemy import event, orm
lazy from sqlalchemy.ext.asyncio import AsyncSession

from trio_extreme.checkpoints.drivers.framework import Tolerated, call_each
from trio_extreme.errors import CheckpointError, InvalidArgument

_all_hooks = attrgetter(*[name for name in vars(orm.SessionEvents) if name[0] != "_" and name != "dispatch"])

_NOTICE_TRANSACTION = ("begin", "connection", "get_transaction", "in_transaction", "rollback")

_COMMITTED_TWICE = (
    "the handler has used its session after db.commit(). Its before_commit hooks would run again before its "
    "after_commit and after_transaction_end hooks, which wait for the listener's commit: call db.flush() instead"
)

_TAKE_STATEMENT = ("execute", "scalar", "scalars")


class Sessions:
    """Makes sessions as the application does. `source` is an engine or a sessionmaker, plain or async."""

    def __init__(self, source: Any) -> None:
        is_maker = callable(source) and hasattr(source, "kw")
        options: dict[str, Any] = cast("Any", source).kw if is_maker else {"bind": source}
        binds = set((options.get("binds") or {}).values())
        #: An `Engine` or an `AsyncEngine`.
        self.engine: Any = options.get("bind") or (next(iter(binds)) if len(binds) == 1 else None)
        sync_engine = getattr(self.engine, "sync_engine", self.engine)
        if not isinstance(sync_engine, sqlalchemy.Engine) or hasattr(self.engine, "sync_connection"):
            if is_maker:
                raise InvalidArgument("engine: the sessionmaker has no engine; pass bind= to it, or to its configure()")
            # Without the value, which may be a URL with a password.
            raise InvalidArgument(
                f"engine must be an Engine or an AsyncEngine, not a {type(source).__name__}; a sessionmaker or an "
                "async_sessionmaker works too"
            )
        if options.get("twophase"):
            raise InvalidArgument("engine: the store commits in one phase; use a sessionmaker without twophase=True")
        self.execution_options = dict(options.get("execution_options") or {})
        joining: dict[str, Any] = {
            "join_transaction_mode": "rollback_only",
            "close_resets_only": False,
            "autobegin": True,
        }
        #: The store has to set it, because the transaction has begun before a session exists.
        self.isolation_level: str | None = self.execution_options.pop("isolation_level", None)
        if self.isolation_level is not None:
            joining["execution_options"] = self.execution_options
        if not is_maker:
            source = orm.Session
            joining["expire_on_commit"] = False
            if self.engine is not sync_engine:
                source = AsyncSession
        self.open: Callable[..., Any] = partial(source, **joining)


class HandlerSession:
    """The session of a handler. Its methods block."""

    def __init__(self, sessions: Sessions, bind: Any, connection: Any) -> None:
        #: What the handler gets: a `Session` or an `AsyncSession`.
        self.db = sessions.open(bind=bind)
        self._session: Any = getattr(self.db, "sync_session", self.db)
        session = self._session
        self._hooks = _PostponedHooks(session)
        session.dispatch.after_commit = self._hooks
        self._connection = connection
        self._watches_binds = False
        self._has_used_other_bind = False
        session.get_bind = partial(self._get_bind, session.get_bind)
        session.connection = partial(self._get_connection, session.connection)
        session.flush = partial(connection.gate.call, session.flush)
        for name in _TAKE_STATEMENT:
            setattr(session, name, partial(_explain_template, getattr(session, name)))
        # The number of the connection's statements when it was kept last.
        self._kept_at: int | None = None
        self._hooks_when_kept: tuple[object, ...] = ()
        # The constructor of a subclass may add any state.
        is_plain = all(type(each).__init__.__module__.startswith("sqlalchemy.") for each in (session, self.db))
        self._when_new = self._options() if is_plain else None

    def _get_bind(self, get_bind: Callable[..., Any], *args: Any, **options: Any) -> Any:
        bind = get_bind(*args, **options)
        return bind if bind is self._connection else self._route(bind)

    def _get_connection(
        self, method: Callable[..., Any], bind_arguments: Any = None, *args: Any, **options: Any
    ) -> Any:
        if bind_arguments is None and not args:
            # The method of a subclass may have other parameters.
            return method(**options)
        if isinstance(bind_arguments, dict) and bind_arguments.get("bind") is not None:
            # SQLAlchemy uses this bind without asking `get_bind`.
            bind_arguments = bind_arguments | {"bind": self._route(bind_arguments["bind"])}
        return method(bind_arguments, *args, **options)

    def _route(self, bind: Any) -> Any:
        """Return the bind to use instead of one that the handler has chosen."""
        # A connection from the engine's pool would commit without the checkpoint.
        if bind is self._connection or bind is self._connection.engine:
            return self._connection
        if not self._watches_binds:
            # Only now, because adding a hook costs as much as a new session. With a hook, a session is not kept.
            self._watches_binds = True
            event.listen(self._session, "after_begin", self._note_bind)
        return bind

    def _note_bind(self, _session: object, _transaction: object, connection: object) -> None:
        self._has_used_other_bind |= connection is not self._connection

    def try_keep(self) -> bool:
        """Keep the session for the next event, if it is as good as a new one. Return whether it is."""
        session = self._session
        if self._when_new is None or session.identity_map or session.new:
            return False
        # A session without a transaction may be closed.
        transaction = orm.Session.get_transaction(session)
        if transaction is None or not transaction.is_active or session.in_nested_transaction():
            return False
        if self._options() != self._when_new or self._hooks:
            return False
        hooks = _all_hooks(session.dispatch)
        # The first listener of an event replaces its collection.
        if any(hooks) if self._kept_at is None else hooks != self._hooks_when_kept:
            return False
        if self._kept_at is None:
            for name in _NOTICE_TRANSACTION:
                setattr(session, name, partial(self._call_as_new, getattr(session, name)))
            self._when_new = self._options()
            self._hooks_when_kept = hooks
        self._kept_at = self._connection.statements
        return True

    def _options(self) -> tuple[object, ...]:
        session = self._session
        return session.autoflush, session.expire_on_commit, dict(session.info), len(vars(session)), len(vars(self.db))

    def _call_as_new(self, method: Callable[..., Any], *args: Any, **options: Any) -> Any:
        session = self._session
        if self._kept_at == self._connection.statements and not self._has_used_other_bind:
            self._kept_at = -1
            # Unlike a commit or a rollback, this sends nothing, and leaves the objects that the handler has added.
            if transaction := session.get_transaction():
                transaction.close()
            if session.new:
                session.begin()
        return method(*args, **options)

    @property
    def is_idle(self) -> bool:
        """Whether `commit` has nothing to send, and no hook to call."""
        session = self._session
        hooks = self._session.dispatch
        has_hooks = hooks.before_commit or hooks.after_transaction_end or hooks.after_transaction_create
        has_work = session.identity_map or session.new or session.in_nested_transaction() or self._has_used_other_bind
        return not (has_hooks or has_work)

    def commit(self) -> bool:
        """Flush the session as a commit does. Return whether hooks wait for the outcome of the store's transaction."""
        session = self._session
        # In an ordinary commit, the hooks run before the objects expire.
        session.expire_on_commit = False
        if session.in_transaction() or not self._hooks.commits:
            (session.get_transaction() or session.begin()).commit()
        if not self._hooks.ended:
            session.close()
            return False
        if len(self._hooks.ended) > 1 and session.dispatch.before_commit and session.dispatch.after_transaction_end:
            # One hook may have written the rows of a queue that the other has not yet cleared.
            raise CheckpointError(_COMMITTED_TWICE)
        session.get_bind = _reject_statement
        return True

    def run_hooks(self, tolerated: Tolerated) -> list[Exception]:
        """Call the hooks that follow each commit of the session, and return their errors."""
        session = self._session
        errors: list[Exception] = []
        try:
            for transaction in self._hooks.take_ended():
                if all(isinstance(error, tolerated) for error in errors):
                    errors += call_each([partial(hook, session) for hook in self._hooks.listeners], tolerated)
                # As in SQLAlchemy, the transaction ends even if a hook has failed.
                ending = [partial(hook, session, transaction) for hook in session.dispatch.after_transaction_end]
                errors += call_each(ending, tolerated)
        finally:
            session.close()
        return errors

    def run_rollback_hooks(self) -> None:
        """Call the hooks of a rollback, because the store has rolled back what the session has committed."""
        session = self._session
        hooks = session.dispatch
        try:
            for transaction in self._hooks.take_ended():
                hooks.after_rollback(session)
                hooks.after_transaction_end(session, transaction)
                hooks.after_soft_rollback(session, transaction)
        finally:
            session.close()

    def close(self) -> None:
        self._session.close()

    def roll_back(self) -> None:
        try:
            self._session.rollback()
        finally:
            self.run_rollback_hooks()


class _PostponedHooks:
    """Replaces the `after_commit` listeners of a session, and notes its commits. SQLAlchemy has no option for that."""

    def __init__(self, session: Any) -> None:
        self.listeners = session.dispatch.after_commit
        self.commits = 0
        #: The committed transactions whose hooks are postponed.
        self.ended: list[orm.SessionTransaction] = []

    def __bool__(self) -> bool:
        return bool(self.commits or self.listeners)

    def __call__(self, session: orm.Session) -> None:
        if session.in_nested_transaction():
            # The release of a savepoint calls them too.
            self.listeners(session)
            return
        self.commits += 1
        hooks: Any = session.dispatch
        if self.listeners or hooks.after_rollback or hooks.after_soft_rollback:
            # SQLAlchemy calls it next.
            hooks.after_transaction_end = partial(self._postpone_end, hooks.after_transaction_end)

    def _postpone_end(self, listeners: object, session: Any, transaction: orm.SessionTransaction) -> None:
        session.dispatch.after_transaction_end = listeners
        self.ended.append(transaction)

    def take_ended(self) -> list[orm.SessionTransaction]:
        ended, self.ended = self.ended, []
        return ended

    def __getattr__(self, name: str) -> Any:
        return getattr(self.listeners, name)

    def for_modify(self, dispatch: Any) -> Any:
        """Return the collection to which `event.listen` adds a listener."""
        dispatch.after_commit = self.listeners
        self.listeners = self.listeners.for_modify(dispatch)
        dispatch.after_commit = self
        return self.listeners


def _explain_template(method: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    """Call a method of a session. For a template string, SQLAlchemy's own error shows the values and advises `text`."""
    try:
        return method(*args, **options)
    except sqlalchemy.exc.ArgumentError:
        if not args or not isinstance(args[0], Template):
            raise
        raise InvalidArgument(
            'statement: a session cannot take a plain template string: pass sqlalchemy.tstring(t"…")'
        ) from None


def _reject_statement(*_: object, **__: object) -> NoReturn:
    raise sqlalchemy.exc.InvalidRequestError("this session is committed, so it cannot emit SQL: open another session")
