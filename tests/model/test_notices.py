"""What is told beside events: plain values, that say in their names what happened."""

from typing import get_args

from trio_extreme.errors import ConnectionLost
from trio_extreme.model.notices import (
    AheadOfServer,
    CaughtUp,
    Change,
    Checkpoint,
    Closed,
    Connected,
    FellBehind,
    Lost,
    Notice,
    Reconnected,
    Reconnecting,
    Redirected,
    StreamMissing,
)
from trio_extreme.model.values import Position

LOST = ConnectionLost("gone")

NOTICES = [
    (CaughtUp, {}),
    (FellBehind, {}),
    (Reconnected, {"gap_possible": True}),
    (StreamMissing, {"stream": "s"}),
    (AheadOfServer, {"ours": 5, "servers_last": None}),
    (AheadOfServer, {"ours": Position(5, 5), "servers_last": Position(3, 3)}),
    (Checkpoint, {"position": Position(5, 0, inclusive=True)}),
]
CHANGES = [
    (Connected, {"host": "h", "port": 1113}),
    (Lost, {"reason": LOST}),
    (Reconnecting, {"attempt": 1, "delay": 0.5, "reason": LOST}),
    (Redirected, {"endpoint": ("h", 1113)}),
    (Closed, {"reason": LOST}),
]


def test_each_is_a_notice_or_a_change():
    """So that `isinstance(item, Notice)` tells."""
    assert set(get_args(Notice)) == {kind for kind, _ in NOTICES}
    assert set(get_args(Change)) == {kind for kind, _ in CHANGES}
    assert isinstance(CaughtUp(), Notice)
    assert not isinstance("event", Notice)
