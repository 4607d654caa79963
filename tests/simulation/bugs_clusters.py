"""A planted bug that only clusters show: days of one node have no use for it, so it is no part of their list."""

from contextlib import contextmanager
from unittest.mock import PropertyMock, patch

from trio_extreme.engine.nodes import NodeSelector


@contextmanager
def master_not_followed():
    """A refusal by a replica is final."""
    with patch.object(NodeSelector, "follows", PropertyMock(return_value=False)):
        yield
