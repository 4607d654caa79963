"""`Outbox`: a listener for side effects, whose progress is in the event store."""
