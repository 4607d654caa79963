"""Warns if a router of Django sends a handler's reads outside the listener's transaction.

A router can keep state, or need the hints of a real query. So the store does not question it in advance, but looks at
the answers that the handler's own queries get. Django has no signal for those, so `router.db_for_read` is wrapped.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar, copy_context
from typing import Any

from django.db import connections, router  # pyright: ignore[reportMissingImports]

from trio_extreme.model.warning_codes import with_code

logger = logging.getLogger("trio_extreme.listeners")

_current: ContextVar[RouterWatch | None] = ContextVar("router_watch", default=None)
"""The watch of the store whose handlers are running."""


class RouterWatch:
    """Looks at the reads of one store's handlers, and warns once."""

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._has_warned = False
        # The models for which the router has been asked where it writes.
        self._checked: set[Any] = set()

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Look at the reads of the block, which runs inside the transaction."""
        # A function that the program has put there, such as a mock, stays in place.
        if router.routers and "db_for_read" not in vars(router):
            router.db_for_read = _db_for_read
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)

    def note_read(self, model: Any, alias: object, hints: dict[str, Any]) -> None:
        if alias == self._alias or self._has_warned or model in self._checked:
            return
        # A copy of the handler's context can outlast the transaction, as that of an `on_commit` function does.
        if not connections[self._alias].in_atomic_block:
            return
        self._checked.add(model)
        # A router may reject writes to a model that is only read, and that must not fail the handler.
        with suppress(Exception):
            # The copy keeps a router that notes writes in a context variable from noting this question.
            if copy_context().run(router.db_for_write, model, **hints) == self._alias:
                self._warn(model.__name__, alias)

    def _warn(self, model: str, alias: object) -> None:
        self._has_warned = True
        logger.warning(
            "a router in settings.DATABASE_ROUTERS reads %(model)s from %(read)r, but writes it to %(write)r. A "
            "handler of DjangoCheckpoints(using=%(write)r) therefore reads outside its transaction, and can lose "
            "updates. Begin the router's db_for_read with:\n"
            "    if django.db.connections[%(write)r].in_atomic_block:\n"
            "        return %(write)r",
            {"model": model, "read": alias, "write": self._alias},
            extra=with_code("django-router"),
        )


def _db_for_read(model: Any, **hints: Any) -> Any:
    alias = type(router).db_for_read(router, model, **hints)
    if (watch := _current.get()) is not None:
        watch.note_read(model, alias, hints)
    return alias
