"""A proxy answers calls by itself: with an HTTP status, or like Envoy with the gRPC status that stands for it."""

import logging
from contextlib import asynccontextmanager, contextmanager

import pytest
import trio

import trio_extreme as te
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen
from trio_extreme.grpc.calls import CallFailed, Status

pytestmark = pytest.mark.slow

OF_ENVOY = [Status.UNIMPLEMENTED, Status.UNKNOWN, Status.RESOURCE_EXHAUSTED, Status.PERMISSION_DENIED]
OF_HTTP = [403, 404, 408, 429, 500, 521]
each_answer = pytest.mark.parametrize("answer", [*OF_ENVOY, *OF_HTTP], ids=repr)


@pytest.fixture
def protocol():
    return "grpc"


@contextmanager
def answering(node, answer, service=""):
    """Give every new call of a service this answer."""
    handlers = node._grpc._handlers
    original = dict(handlers)
    http_refusal = node._grpc._http_refusal

    async def refuse(_):
        await trio.lowlevel.checkpoint()
        raise CallFailed(answer, "the answer of the proxy", server="envoy")

    if isinstance(answer, Status):
        handlers.update({name: refuse for name in handlers if name.startswith(service)})
    else:
        node._grpc._http_refusal = lambda headers: {":status": str(answer)} if service in headers[":path"] else None
    try:
        yield
    finally:
        handlers.update(original)
        node._grpc._http_refusal = http_refusal


@asynccontextmanager
async def with_events(node, open_as_ann):
    async with te.open_connection(node.settings, connect=node.connect) as admin, open_as_ann() as conn:
        await admin.append("s", new_events(2))
        await admin.create_persistent("s", "g", te.PersistentSettings(start_from=te.START))
        yield conn


@each_answer
async def test_listeners_that_start_meanwhile_wait(node, open_as_ann, answer):
    seen = Seen()
    of_group = Seen()
    async with with_events(node, open_as_ann) as conn, trio.open_nursery() as nursery:
        with answering(node, answer):
            nursery.start_soon(listen(conn, seen, "s").run)
            nursery.start_soon(te.GroupListener(conn, "s", "g", of_group).run)
            await trio.sleep(2)
        assert await seen.wait_for(2) == await of_group.wait_for(2) == [0, 1]
        nursery.cancel_scope.cancel()


@each_answer
async def test_a_listener_that_catches_up_and_an_append_wait(node, open_as_ann, answer):
    seen = Seen(seconds=lambda _: 1)
    async with with_events(node, open_as_ann) as conn, trio.open_nursery() as nursery:
        await nursery.start(listen(conn, seen, "s", page_size=1).run)
        with answering(node, answer):
            node.faults.reset_call("Streams/Read")
            nursery.start_soon(conn.append, "s", new_events(1))
            await trio.sleep(4)
        assert await seen.wait_for(3) == [0, 1, 2]
        await trio.sleep(5)
        assert (await conn.read_event("s", te.END)).number == 2
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (Status.UNIMPLEMENTED, te.Unsupported),
        (Status.RESOURCE_EXHAUSTED, te.BadRequest),
        (Status.PERMISSION_DENIED, te.BadRequest),
        (403, te.BadRequest),
    ],
)
async def test_the_refusal_of_only_some_methods_is_final(node, open_as_ann, answer, error):
    async with with_events(node, open_as_ann) as conn:
        with answering(node, answer, "Streams/"), trio.fail_after(0.01), pytest.raises(error):
            await conn.read_event("s", 0)


@pytest.mark.parametrize(("answer", "error"), [(413, te.BadRequest), (401, te.NotAuthenticated)])
async def test_the_refusal_of_a_size_or_a_password_is_final(node, open_as_ann, answer, error):
    async with with_events(node, open_as_ann) as conn:
        with answering(node, answer), trio.fail_after(0.01), pytest.raises(error):
            await conn.read_event("s", 0)


@pytest.mark.parametrize("answer", OF_ENVOY, ids=repr)
async def test_a_delete_is_repeated_only_if_it_cannot_have_arrived(node, open_as_ann, answer):
    async with with_events(node, open_as_ann) as conn:
        is_repeated = answer in (Status.UNIMPLEMENTED, Status.PERMISSION_DENIED)
        with answering(node, answer), pytest.raises(te.NotReady if is_repeated else te.OutcomeUnknown):
            await conn.delete_stream("s", expected=te.ANY)


@pytest.mark.parametrize(("answer", "service"), [(503, ""), (429, "Streams/")])
@pytest.mark.parametrize("subscribe", [te.Connection.subscribe, te.Connection.subscribe_live])
async def test_the_warning_about_a_long_wait_names_the_answer(node, open_as_ann, caplog, *, answer, service, subscribe):
    async with with_events(node, open_as_ann) as conn, subscribe(conn, "empty") as events:
        with trio.move_on_after(2):
            await anext(events)
        with answering(node, answer, service), trio.move_on_after(100):
            node.faults.reset_call("Streams/Read")
            await anext(events)
    waits = [text for _, level, text in caplog.record_tuples if level == logging.WARNING and "has waited" in text]
    assert waits
    assert all(f"HTTP status {answer}" in text for text in waits)
