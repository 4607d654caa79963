"""`Admin` calls a change doubtful if it may have been made, and only then."""

import pytest
import trio

from tests.support.grpc_server import REFUSED, Answer, GrpcServer
from tests.support.web_server import WebServer, told
from trio_extreme import (
    ConnectionLost,
    Credentials,
    OperationTimedOut,
    OutcomeUnknown,
    ProtocolError,
    ServerError,
    Settings,
    open_admin,
)
from trio_extreme.admin import grpc
from trio_extreme.net.http import Response

pytestmark = pytest.mark.usefixtures("autojump_clock")

URL = "esdb://db:2113?tls=false"
RESET_PROJECTION = "Projections/Reset"


@pytest.mark.parametrize("status", [408, 502, 504])
async def test_a_change_that_timed_out_on_its_way_is_in_doubt(nursery, status):
    async with open_admin(
        "eventstore://db?http_host=db", connect=WebServer(nursery, Response(status)).connect
    ) as admin:
        with pytest.raises(OutcomeUnknown, match=str(status)):
            await admin.enable_projection("p")


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (Answer(status="ABORTED"), OutcomeUnknown),
        (Answer(status="CANCELLED"), OutcomeUnknown),
        (REFUSED, ConnectionLost),
    ],
)
async def test_a_call_that_ends_early_is_in_doubt_unless_it_was_not_looked_at(nursery, answer, error):
    async with open_admin(URL, connect=GrpcServer(nursery, {RESET_PROJECTION: answer}).connect) as admin:
        with pytest.raises(error):
            await admin.reset_projection("p")


async def test_a_refused_change_is_not_in_doubt_if_the_new_token_never_comes(nursery):
    async def get_credentials():
        if not tokens:
            await trio.sleep_forever()
        return Credentials(token=tokens.pop())

    tokens = ["expired"]
    server = GrpcServer(nursery, {RESET_PROJECTION: Answer(status="UNAUTHENTICATED")})
    settings = Settings.from_url(URL, get_credentials=get_credentials, operation_timeout=1)
    async with open_admin(settings, connect=server.connect) as admin:
        with pytest.raises(OperationTimedOut):
            await admin.reset_projection("p")


@pytest.mark.parametrize(("name", "is_blamed"), [("p", False), ("a\\b", False), ("č", True), ("a\tb", True)])
async def test_an_http_error_is_blamed_only_on_a_name_that_is_not_printable_ascii(nursery, name, is_blamed):
    server = GrpcServer(nursery, {RESET_PROJECTION: Answer(http_status=500)})
    async with open_admin(URL, connect=server.connect) as admin:
        with pytest.raises(ServerError) as failed:
            await admin.reset_projection(name)
    assert ("not ASCII" in str(failed.value)) is is_blamed


async def test_a_projection_whose_update_is_refused_is_not_reset(nursery):
    stopped = told({"name": "p", "status": "Stopped", "mode": "Continuous"})
    old = told({"query": "fromAll()"})
    server = WebServer(nursery, stopped, old, stopped, old, Response(400), old)
    async with open_admin("eventstore://db?http_host=db", connect=server.connect) as admin:
        with pytest.raises(ServerError, match="updating projection 'p': the server answers 400"):
            await admin.ensure_projection("p", "fromStream('a')", reset=True)


async def test_empty_answers_count_against_the_limit(nursery, monkeypatch):
    monkeypatch.setattr(grpc, "MAX_ANSWER", 1000)
    server = GrpcServer(nursery, {"Projections/Statistics": Answer((b"",) * 20)})
    async with open_admin(URL, connect=server.connect) as admin:
        with pytest.raises(ProtocolError, match="more than 1,000 bytes"):
            await admin.projections()
