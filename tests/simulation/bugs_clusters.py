"""Planted bugs that only clusters show: days of one node have no use for them, so they are no part of their list."""

from contextlib import contextmanager
from itertools import takewhile
from math import inf
from unittest.mock import AsyncMock, PropertyMock, patch

from trio_extreme.admin.call import Call
from trio_extreme.engine.append_recovery import AppendRecovery
from trio_extreme.engine.nodes import NodeSelector
from trio_extreme.engine.pipeline import Pipeline
from trio_extreme.grpc.node_starts import NodeStarts
from trio_extreme.model.values import WriteResult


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


@contextmanager
def refused_load_given_up():
    """`append_many` stops at a refusal, although nothing is written after it."""
    with patch.object(Pipeline, "_take_back_refused", lambda _: None):
        yield


@contextmanager
def load_in_doubt_sent_again():
    """`append_many` starts again at its first failure, even if appends are in doubt."""

    def take_back(self):
        self._outcomes = list(takewhile(lambda each: isinstance(each, WriteResult), self._outcomes))
        self._next, self._error = len(self._outcomes), None

    with patch.object(Pipeline, "_take_back_refused", take_back):
        yield


@contextmanager
def denial_at_start_believed():
    """The denial of a node that has not loaded its rules for access is final."""
    with patch.object(NodeStarts, "has_rules_since", -inf):
        yield


@contextmanager
def admin_does_not_wait():
    """`Admin` raises the first refusal in an election."""
    with patch.object(Call, "mark_temporary", lambda _, error: error):
        yield


@contextmanager
def admin_repeats_a_change_in_doubt():
    """`Admin` takes a change without an answer for a refused one."""
    failure = Call.failure
    with patch.object(Call, "failure", lambda self, error: self.mark_temporary(failure(self, error))):
        yield
