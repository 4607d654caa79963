"""A plugin that plants a bug into the gRPC transport: `pytest -p tests.grpc.planted_bugs --plant NAME`."""

from copy import copy
from unittest.mock import patch

from trio_extreme import ANY, NakAction
from trio_extreme.grpc.consuming import Consumer
from trio_extreme.grpc.transport import HANDLERS
from trio_extreme.operations.reading import LAST, ReadEvent
from trio_extreme.operations.subscribing import Subscribe
from trio_extreme.operations.writing import Delete


def _sent_with(kind, **wrong):
    """Let the transport send this kind of operation with some wrong attributes."""
    handle = HANDLERS[kind]

    async def handle_another(exchange, operation):
        other = copy(operation)
        vars(other).update(wrong)
        return await handle(exchange, other)

    return patch.dict(HANDLERS, {kind: handle_another})


def every_nak_is_a_retry():
    encode = Consumer._encode

    def retry(self, settlement):
        ids, nak = settlement
        return encode(self, (ids, nak and (NakAction.RETRY, nak[1])))

    return patch.object(Consumer, "_encode", retry)


def subscriptions_ignore_resolve_links():
    return _sent_with(Subscribe, resolve_links=False)


def delete_ignores_expected():
    return _sent_with(Delete, expected=ANY)


def read_event_returns_another():
    return _sent_with(ReadEvent, number=LAST)


BUGS = {
    bug.__name__: bug
    for bug in (
        every_nak_is_a_retry,
        subscriptions_ignore_resolve_links,
        delete_ignores_expected,
        read_event_returns_another,
    )
}


def pytest_addoption(parser):
    parser.addoption("--plant", choices=BUGS, required=True, help="the bug to plant")


def pytest_configure(config):
    patcher = BUGS[config.getoption("--plant")]()
    patcher.start()
    config.add_cleanup(patcher.stop)
