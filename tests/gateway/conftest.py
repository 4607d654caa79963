"""A node that speaks only gRPC."""

import pytest


@pytest.fixture
def version():
    return "26.1"


@pytest.fixture
def handlers(node):
    """The node's handlers, for tests that replace one."""
    return node._grpc._handlers
