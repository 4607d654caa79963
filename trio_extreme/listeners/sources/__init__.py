"""A listener's stream or log: subscribing to it, asking about it, and noticing that it was restored."""
