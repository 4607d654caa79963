"""Planted bugs that only clusters show: days of one node have no use for them, so they are no part of their list."""

from contextlib import contextmanager
from unittest.mock import AsyncMock, PropertyMock, patch

from trio_extreme.engine.append_recovery import AppendRecovery
from trio_extreme.engine.nodes import NodeSelector


@contextmanager
def master_not_followed():
    """A refusal by a replica is final."""
    with patch.object(NodeSelector, "follows", PropertyMock(return_value=False)):
        yield


@contextmanager
def absent_taken_for_proof():
    """An append with ANY is sent again as soon as a search has not found it, even during an election."""
    with patch.object(AppendRecovery, "_ask_leader", AsyncMock(return_value=-1)):
        yield
