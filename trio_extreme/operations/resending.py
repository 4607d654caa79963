"""The rules for sending a request again after it got no answer (docs/reference/retries.md).

Each operation names its rule as `resend`, and `PendingRequest.retry` in the engine follows it.
"""

from enum import Enum


class Resend(Enum):
    """The retry rule for a request that was sent and got no answer."""

    #: Send it again: it changes nothing, or has the same effect twice as once.
    AGAIN = "again"
    #: Send it again: its event ids and expected version protect it, so the server answers success if it was executed
    #: before. A refusal does not prove that no earlier attempt was executed.
    SAME_IDS = "same ids"
    #: Send it again: twice has the same effect as once. But a refusal may concern the second attempt only.
    AS_ONCE = "as once"
    #: First look for its events in the stream: the server forgets event ids after a while.
    LOOK_UP = "look up"
    #: Never send it again: a second attempt might do it twice.
    NEVER = "never"


def rule_for_append(expected: int, *, is_empty: bool) -> Resend:
    """Return the rule for an append, or for the commit of a transaction."""
    # NO_STREAM protects no events if the stream was soft-deleted in between: a retry would then write them again, with
    # higher numbers.
    return Resend.SAME_IDS if expected >= 0 or is_empty else Resend.LOOK_UP
