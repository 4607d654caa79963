"""Listeners, which call a handler for each event. docs/internals/architecture.md follows an event through them."""
