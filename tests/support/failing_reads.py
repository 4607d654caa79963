"""A node whose storage fails, as at an I/O error or without its archive."""

from contextlib import contextmanager
from unittest.mock import patch

from trio_extreme.embedded.grpc.pages import _read_failed
from trio_extreme.embedded.storage.log import LogReadError

REASON = "Input/output error : 'chunk-000000.000000'"


@contextmanager
def failing_reads(node, fails, *, grpc=False):
    """During the block, a forward read of the log fails if `fails` returns True for its commit position."""
    store = node.store
    grpc = grpc or node.settings.grpc
    forward = store.log.forward

    def read(start, count):
        if start.commit < store.log.end and fails(start.commit):
            raise _read_failed(store, "ReadAllResult", "Error", REASON) if grpc else LogReadError(REASON)
        return forward(start, count)

    with patch.object(store.log, "forward", read):
        yield
