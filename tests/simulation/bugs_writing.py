"""Planted bugs of writes: retries that write twice, and wrong answers to callers."""

from unittest.mock import patch

from tests.simulation.planting import bug
from trio_extreme.client.transaction import Transaction
from trio_extreme.engine.pending import PendingRequest, State
from trio_extreme.model.values import ANY, NO_STREAM
from trio_extreme.operations.resending import Resend
from trio_extreme.operations.writing import Append, CommitTransaction, WriteTransaction
from trio_extreme.wire.schema import WriteEvents


def _with_rule(operation, resend, applies=lambda *args: True):
    """Patch the retry rule of an operation, if `applies` accepts its positional arguments."""
    init = operation.__init__

    def set_rule(self, *args, **options):
        init(self, *args, **options)
        if applies(*args):
            self.resend = resend

    return patch.object(operation, "__init__", set_rule)


@bug
def resent_with_new_ids():
    """An append whose session died is sent again with new event ids."""
    retry = PendingRequest.retry

    def renew(self, cause):
        if isinstance(self.operation, Append):
            message = WriteEvents.FromString(self.payload)
            for event in message.events:
                event.event_id = bytes(255 - byte for byte in event.event_id)
            self.payload = message.SerializeToString()
        retry(self, cause)

    with patch.object(PendingRequest, "retry", renew):
        yield


@bug
def any_resent_without_looking():
    """An append with ANY is sent again without a search of the stream, and the node may have forgotten its ids."""
    with _with_rule(Append, Resend.SAME_IDS):
        yield


@bug
def no_stream_taken_for_a_number():
    """An append with NO_STREAM is sent again like one with a number, though its stream may have come and gone."""
    with _with_rule(Append, Resend.SAME_IDS, lambda stream, events, expected: expected == NO_STREAM):
        yield


@bug
def committed_after_an_error():
    """A transaction's block that ends with an error commits all the same."""
    leave = Transaction.__aexit__

    async def commit(self, kind, error, traceback):
        await leave(self, None, None, None)

    with patch.object(Transaction, "__aexit__", commit):
        yield


@bug
def committed_in_doubt():
    """A transaction can be committed after a write in it that got no answer."""
    write = Transaction.write

    async def take_for_certain(self, events):
        try:
            await write(self, events)
        finally:
            self._is_certain = True

    with patch.object(Transaction, "write", take_for_certain):
        yield


@bug
def any_commit_sent_again():
    """The commit of a transaction that was begun with ANY is sent again, and the node may have forgotten its ids."""
    with _with_rule(CommitTransaction, Resend.SAME_IDS, lambda _, origin, ids: origin and origin.expected == ANY):
        yield


@bug
def written_to_a_transaction_twice():
    """A write to a transaction that got no answer is sent again."""
    with _with_rule(WriteTransaction, Resend.AGAIN):
        yield


@bug
def sent_for_the_cancelled():
    """Queued requests are sent even if their callers have left."""
    abandon = PendingRequest.abandon

    def forget(self):
        if self.state is not State.QUEUED:
            abandon(self)

    with patch.object(PendingRequest, "abandon", forget):
        yield


@bug
def doubt_forgotten():
    """An append that was sent and has got no answer in time is reported as never sent."""
    with patch.object(PendingRequest, "failure", lambda self, error=None: error or self.error):
        yield
