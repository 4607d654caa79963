"""Listeners, which call a handler for each event. docs/internals/architecture.md follows an event through them."""

from trio_extreme.former_pickles import enter, upgraded
from trio_extreme.listeners import handlers

# `former_pickles` looks up names in `handlers`, which therefore must not import it.
enter(handlers.__name__)
upgraded(handlers.Handlers)
