"""Listeners, which call a handler for each event. docs/internals/listeners.md follows an event through them."""
