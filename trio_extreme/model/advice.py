"""Sentences that several messages share."""

REPEATS_SIDE_EFFECTS = "A listener that starts over repeats its side effects: a mailer would send all its mail again"
"""Follows any advice to rebuild a read model or to remove a checkpoint. The library cannot tell what a handler does."""
