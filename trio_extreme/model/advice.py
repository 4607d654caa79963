"""Sentences that several messages share."""

REPEATS_SIDE_EFFECTS = "A listener that starts over repeats its side effects: a mailer would send all its mail again"
"""Follows any advice to rebuild a read model or to remove a checkpoint. The library cannot tell what a handler does."""

AFTER_A_RESTORE = "If the server was restored or reset, follow docs/operations/restore.md"
"""Ends every error about a checkpoint of another log. The remedy depends on the kind of restore, and on the handler."""
