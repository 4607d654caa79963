"""The waits of a listener and of its callers, and the ways to interrupt them."""
