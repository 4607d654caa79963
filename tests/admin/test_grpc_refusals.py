"""`open_admin` with scripted gRPC answers: a change in doubt is never called refused, and no secret is shown."""

import traceback

import pytest
import trio

from tests.support.administering import LIST, REPLAY, URL
from tests.support.grpc_server import RESET, SILENCE, Answer, GrpcServer, answer_with
from tests.support.web_server import WebServer, text_of, told
from trio_extreme import (
    AccessDenied,
    BadRequest,
    ConnectionLost,
    NotMaster,
    NotReady,
    OperationTimedOut,
    OutcomeUnknown,
    ProtocolError,
    ServerError,
    TrioExtremeError,
    Unsupported,
    open_admin,
)

pytestmark = pytest.mark.usefixtures("autojump_clock")

CLUSTER = "esdb://admin:hidden-word@a:2113,b:2113?tls=false"
LEADER = (("exception", "not-leader"), ("leader-endpoint-host", "c"), ("leader-endpoint-port", "2113"))


async def failure(server, call, url=URL):
    async with open_admin(url, connect=server.connect) as admin:
        with pytest.raises(TrioExtremeError) as failed:
            await call(admin)
    assert "hidden-word" not in "".join(traceback.format_exception(failed.value)) + text_of(failed.value)
    return failed.value


@pytest.mark.parametrize(
    ("answer", "reading", "changing"),
    [
        (SILENCE, OperationTimedOut, OutcomeUnknown),
        (RESET, ConnectionLost, OutcomeUnknown),
        (Answer(status="DEADLINE_EXCEEDED"), OperationTimedOut, OutcomeUnknown),
        (Answer(status="UNAVAILABLE", details="upstream reset"), NotReady, OutcomeUnknown),
        (Answer(http_status=502), NotReady, OutcomeUnknown),
        (Answer(http_status=403), AccessDenied, AccessDenied),
        (Answer(status="INVALID_ARGUMENT"), BadRequest, BadRequest),
        (Answer(status="INTERNAL", details="you sent hidden-word"), ServerError, ServerError),
        (Answer(status="UNIMPLEMENTED"), Unsupported, Unsupported),
        (Answer((b"\xff",)), ProtocolError, ProtocolError),
    ],
)
async def test_each_failure_raises_its_error_and_a_change_is_sent_once(nursery, answer, reading, changing):
    server = GrpcServer(nursery, {LIST: answer, REPLAY: answer})
    assert type(await failure(server, lambda admin: admin.groups())) is reading
    assert type(await failure(server, lambda admin: admin.replay_parked("s", "g"), CLUSTER)) is changing
    *reads, change = [name for name, _ in server.requests]
    assert (set(reads), change) == ({LIST}, REPLAY)
    assert (len(reads) > 1) == (reading is NotReady)


@pytest.mark.slow
async def test_a_follower_names_the_leader(nursery):
    server = GrpcServer(nursery, {REPLAY: Answer(status="NOT_FOUND", trailers=LEADER)})
    error = await failure(server, lambda admin: admin.replay_parked("s", "g"))
    assert (type(error), error.endpoint) == (NotMaster, ("c", 2113))


async def test_a_missing_answer_is_a_protocol_error(nursery):
    assert type(await failure(GrpcServer(nursery, {LIST: Answer()}), lambda admin: admin.groups())) is ProtocolError


@pytest.mark.parametrize(
    ("answers", "call", "page"),
    [
        ({}, lambda admin: admin.groups(), []),
        ({LIST: Answer(http_status=404)}, lambda admin: admin.groups(), []),
        ({LIST: Answer(status="UNAVAILABLE", details="Server Is Not Ready")}, lambda admin: admin.groups(), []),
        ({"Users/Details": SILENCE}, lambda admin: admin.users(), {"data": []}),
    ],
    ids=["20.10", "proxy", "follower", "insecure"],
)
async def test_the_web_interface_does_what_grpc_does_not(nursery, answers, call, page):
    web = WebServer(nursery, *[told(page)] * 3)
    servers = iter((GrpcServer(nursery, answers), web, web, web))
    async with open_admin(URL, connect=lambda *address: next(servers).connect(*address)) as admin:
        assert await call(admin) == []
    assert trio.current_time() < 2


async def test_a_server_that_mixes_up_disable_and_abort_is_asked_over_http(nursery):
    web = WebServer(nursery, told({}), told({}))
    servers = iter((GrpcServer(nursery, {"Projections/Disable": Answer()}), web, web))
    async with open_admin(URL, connect=lambda *address: next(servers).connect(*address)) as admin:
        await admin.disable_projection("p")
    assert web.requests[-1].target == "/projection/p/command/disable"


async def test_a_change_that_was_made_is_not_reported_as_lost(nursery):
    server = GrpcServer(nursery, {"Projections/Create": Answer(), "Projections/Statistics": RESET})
    async with open_admin(URL, connect=server.connect) as admin:
        await admin.create_projection("p", "fromAll()", watch=0.05)
    assert len(server.requests) > 2


async def test_the_reset_follows_an_update_whose_answer_was_lost(nursery):
    stopped = told({"name": "p", "status": "Stopped", "mode": "Continuous"})
    old, new = told({"query": "fromAll()"}), told({"query": "fromStream('a')"})
    server = WebServer(nursery, stopped, old, stopped, old, b"", new, stopped, b"")
    async with open_admin("eventstore://db?http_host=db", connect=server.connect) as admin:
        with pytest.raises(OutcomeUnknown, match=r"(?s)resetting projection 'p'.*was updated, but perhaps not reset"):
            await admin.ensure_projection("p", "fromStream('a')", reset=True)


async def test_a_projection_that_is_far_behind_is_watched_for_a_limited_time(nursery):
    details = {"name": "p", "status": "Running", "progress": 3}
    statistics = answer_with("Projections/Statistics", details=details)
    server = GrpcServer(nursery, {"Projections/Create": Answer(), "Projections/Statistics": statistics})
    async with open_admin(URL, connect=server.connect) as admin:
        await admin.create_projection("p", "fromAll()", watch=0.5)
    assert trio.current_time() == 0.5
