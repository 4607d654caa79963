"""`open_admin` with scripted answers: every failure raises a `TrioExtremeError` that shows no secret."""

import json
import logging
import traceback
from math import nan

import pytest
import trio

from tests.support.web_server import WebServer, refusing, text_of, told
from trio_extreme import (
    END,
    AccessDenied,
    BadRequest,
    ConnectFailed,
    ConnectionLost,
    ConsumerStrategy,
    Credentials,
    GroupConsumer,
    GroupDetails,
    GroupSummary,
    InvalidArgument,
    NotAuthenticated,
    NotMaster,
    NotReady,
    OperationTimedOut,
    OutcomeUnknown,
    PersistentSettings,
    ProjectionDetails,
    ProtocolError,
    ServerError,
    Settings,
    TrioExtremeError,
    Unsupported,
    open_admin,
)
from trio_extreme.net.http import Response

pytestmark = pytest.mark.usefixtures("autojump_clock")

SETTINGS = Settings(http_host="localhost", username="admin", password="hidden-word")
USER = {"loginName": "jane", "fullName": "Jane", "groups": ["staff"], "disabled": False, "links": []}
PROJECTION = {
    "name": "$streams",
    "status": "Faulted (Enabled)",
    "stateReason": "it broke",
    "mode": "Continuous",
    "position": "C:12/P:12",
    "progress": 99.5,
    "version": 2,
    "eventsProcessedAfterRestart": 7,
    "coreProcessingTime": 12,
}


def users(admin):
    return admin.users()


def create(admin):
    return admin.create_user("jane", "new-hidden-word")


async def run_call(nursery, call, *answers):
    server = WebServer(nursery, *answers)
    async with open_admin(SETTINGS, connect=server.connect) as admin:
        found = await call(admin)
    await server.assert_all_closed()
    return found, server


async def failure(nursery, call, *answers):
    server = WebServer(nursery, *answers)
    async with open_admin(SETTINGS, connect=server.connect) as admin:
        with pytest.raises(TrioExtremeError) as failed:
            await call(admin)
    await server.assert_all_closed()
    shown = "".join(traceback.format_exception(failed.value)) + text_of(failed.value)
    assert "hidden-word" not in shown
    return failed.value


# --- requests


async def test_headers_body_and_escaped_path_of_a_request(nursery):
    _, server = await run_call(
        nursery, lambda admin: admin.create_user("a/b ć", "p", full_name="A", groups={"g": 1}), told({}, 201)
    )
    (request,) = server.requests
    assert (request.method, request.target) == ("POST", "/users/")
    assert json.loads(request.body) == {"loginName": "a/b ć", "fullName": "A", "groups": ["g"], "password": "p"}
    headers = {name: request.header(name) for name in ("authorization", "content-type", "accept", "host", "connection")}
    assert headers == {
        "authorization": "Basic YWRtaW46aGlkZGVuLXdvcmQ=",
        "content-type": "application/json",
        "accept": "application/json",
        "host": "localhost:2113",
        "connection": "close",
    }
    _, server = await run_call(nursery, lambda admin: admin.user("a/b ć"), told({"data": USER}))
    assert server.requests[0].target == "/users/a%252Fb%2520%25C4%2587"
    assert server.requests[0].header("content-type") is None


async def test_projections(nursery):
    details = ProjectionDetails(
        *("$streams", "Faulted (Enabled)", "it broke", "Continuous", "C:12/P:12"), progress=99.5, version=2, processed=7
    )
    found, server = await run_call(nursery, lambda admin: admin.projections(), told({"projections": [PROJECTION]}))
    assert found == [details]
    assert server.requests[0].target == "/projections/any"
    assert (details.is_running, details.is_faulted) == (False, True)
    found, server = await run_call(nursery, lambda admin: admin.projection("$streams"), told(PROJECTION))
    assert found == details
    assert server.requests[0].target == "/projection/$streams"
    for verb in ("enable", "disable", "reset"):
        call = f"{verb}_projection"
        # A reset first looks which engine the projection has.
        answers = [told(PROJECTION)] * (verb == "reset") + [told({"name": "a b"})]
        _, server = await run_call(nursery, lambda admin, call=call: getattr(admin, call)("a b"), *answers)
        last = server.requests[-1]
        assert (last.method, last.target) == ("POST", f"/projection/a%2520b/command/{verb}")


async def test_the_state_of_a_projection(nursery):
    state, server = await run_call(nursery, lambda admin: admin.projection_state("p"), told({"count": 3}))
    assert (state, server.requests[0].target) == ({"count": 3}, "/projection/p/state")
    answers = Response(200), told(PROJECTION), Response(200)
    state, server = await run_call(nursery, lambda admin: admin.projection_state("p", partition="a&b"), *answers)
    assert (state, server.requests[0].target) == (None, "/projection/p/state?partition=a%26b")


async def test_no_state_is_none_for_a_user_who_may_not_see_the_status(nursery):
    answers = Response(200), Response(401), told({}), Response(200)
    state, server = await run_call(nursery, lambda admin: admin.projection_state("p"), *answers)
    assert (state, len(server.requests)) == (None, 4)


# --- refusals


STATUSES = {400: BadRequest, 415: BadRequest, 408: OperationTimedOut, 503: NotReady}
STATUSES |= dict.fromkeys([304, 404, 405, 409, 418, 500], ServerError)


@pytest.mark.parametrize(("status", "kind"), STATUSES.items())
async def test_each_status_raises_its_error(nursery, status, kind):
    answer = Response(status, (), b"" if status == 304 else b"because\n\x1b of\xff it")
    # After 503, a read is repeated until `operation_timeout`.
    error = await failure(nursery, users, *[answer] * (100 if status == 503 else 1))
    assert type(error) is kind
    assert str(error).startswith(f"listing users: the server answers {status}")
    if status != 304:
        assert str(error).endswith(": because of\ufffd it")


async def test_a_change_that_timed_out_on_the_server_may_have_happened(nursery):
    assert type(await failure(nursery, create, told({"error": "TryAgain"}, 408))) is OutcomeUnknown


@pytest.mark.parametrize(("second", "kind"), [(401, NotAuthenticated), (200, AccessDenied), (500, AccessDenied)])
@pytest.mark.parametrize("status", [401, 403])
async def test_a_ping_decides_between_access_denied_and_not_authenticated(nursery, status, second, kind):
    error = await failure(nursery, create, Response(status), Response(second))
    assert type(error) is kind
    assert "'admin'" in str(error)


async def test_the_ping_uses_the_credentials_of_the_call(nursery):
    server = WebServer(nursery, Response(401), Response(200))
    async with open_admin(SETTINGS, connect=server.connect) as admin:
        with pytest.raises(AccessDenied):
            await admin.users(credentials=Credentials("jane", "x"))
    assert [request.target for request in server.requests] == ["/users/", "/ping"]
    assert {request.header("authorization") for request in server.requests} == {"Basic amFuZTp4"}


async def test_a_failed_ping_after_a_refused_change_is_not_outcome_unknown(nursery):
    assert type(await failure(nursery, create, Response(401), b"")) is ConnectionLost
    assert type(await failure(nursery, create, Response(401), None)) is OperationTimedOut


@pytest.mark.parametrize(
    ("location", "endpoint"),
    [
        ("http://10.0.0.12:2113/users/", ("10.0.0.12", 2113)),
        ("https://[::1]:2113/users/", ("::1", 2113)),
        ("/elsewhere", None),
        ("http://[", None),
        ("http://h:99999/", None),
    ],
)
async def test_a_redirect_raises_not_master(nursery, location, endpoint):
    error = await failure(nursery, create, Response(307, (("location", location),)))
    assert isinstance(error, NotMaster)
    assert error.endpoint == endpoint
    assert "only the cluster's leader" in str(error)


# --- network failures


@pytest.mark.parametrize(
    ("body", "reading", "changing"),
    [
        (b"", ConnectionLost, OutcomeUnknown),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{", ConnectionLost, OutcomeUnknown),
        (b"\x12\x00\x00\x00\x01", ProtocolError, ProtocolError),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 99999999\r\n\r\n", ProtocolError, ProtocolError),
        (None, OperationTimedOut, OutcomeUnknown),
    ],
    ids=["closed", "cut", "no HTTP", "too much", "silence"],
)
async def test_a_connection_that_breaks(nursery, body, reading, changing):
    for call, kind in ((users, reading), (create, changing)):
        error = await failure(nursery, call, body)
        assert type(error) is kind
        if kind is not ProtocolError:
            assert str(error).startswith(("listing users: ", "creating user 'jane': "))


async def test_a_refused_connection_raises_connect_failed():
    async with open_admin(SETTINGS, connect=refusing(SETTINGS)) as admin:
        with pytest.raises(ConnectFailed, match="could not connect to the web interface at localhost:2113") as failed:
            await create(admin)
        assert isinstance(failed.value.attempts[0], ConnectionLost)


async def test_connecting_times_out():
    async def connect(host, port):
        await trio.sleep_forever()

    async with open_admin(SETTINGS, connect=connect) as admin:
        with pytest.raises(ConnectFailed, match="no connection within 3 s"):
            await create(admin)
    # Nothing was sent, so nothing was user_with.
    async with open_admin(SETTINGS.replace(operation_timeout=1), connect=connect) as admin:
        with pytest.raises(OperationTimedOut, match="within 1 s"):
            await create(admin)


# --- invalid answers


def user_with(**members):
    return told({"data": [USER | members]})


@pytest.mark.parametrize(
    "answer",
    [
        Response(200),
        Response(200, (), b"<html>"),
        Response(200, (), b"\xff"),
        Response(200, (), b"[" * 100_000),
        Response(200, (), b'{"data": ' + b"9" * 5000 + b"}"),
        told([]),
        told({}),
        told({"data": {}}),
        told({"data": [1]}),
        user_with(loginName=None),
        user_with(loginName=1),
        user_with(fullName=[]),
        user_with(groups="staff"),
        user_with(groups=[1]),
        user_with(disabled=1),
    ],
)
async def test_an_invalid_list_of_users_raises_protocol_error(nursery, answer):
    error = await failure(nursery, users, answer)
    assert type(error) is ProtocolError


@pytest.mark.parametrize("change", [*({"progress": value} for value in ("x", True, 10**400, nan)), {"version": 1.5}])
async def test_an_invalid_projection_raises_protocol_error(nursery, change):
    answer = told({"projections": [PROJECTION | change]})
    assert type(await failure(nursery, lambda admin: admin.projections(), answer)) is ProtocolError


CONFIG = {
    "resolveLinktos": True,
    "startFrom": -1,
    "messageTimeoutMilliseconds": 10_000,
    "extraStatistics": True,
    "maxRetryCount": 7,
    "liveBufferSize": 300,
    "bufferSize": 200,
    "readBatchSize": 20,
    "preferRoundRobin": False,
    "checkPointAfterMilliseconds": 1000,
    "minCheckPointCount": 5,
    "maxCheckPointCount": 50,
    "maxSubscriberCount": 3,
    "namedConsumerStrategy": "Pinned",
}
SUMMARY = {"eventStreamId": "jobs", "groupName": "work", "status": "Behind", "totalItemsProcessed": 9}
GROUP = SUMMARY | {
    "config": CONFIG,
    "connections": [{"from": "10.0.0.9:4711", "username": "admin", "availableSlots": 3, "inFlightMessages": 7}],
    "readBufferCount": 4,
    "liveBufferCount": 5,
    "retryBufferCount": 6,
    "lastProcessedEventNumber": 3,
    "lastKnownEventNumber": 12,
}


def one_group(admin):
    return admin.group("jobs", "work")


async def test_the_details_of_a_group_are_parsed(nursery):
    found, server = await run_call(nursery, lambda admin: admin.group("a/b", "w k"), told(GROUP))
    assert server.requests[0].target == "/subscriptions/a%252Fb/w%2520k/info"
    assert found == GroupDetails(
        GroupSummary("jobs", "work", "Behind", consumers=1, in_flight=0, processed=9, checkpoint=3, last_known=12),
        PersistentSettings(
            resolve_link_tos=True,
            start_from=END,
            message_timeout=10,
            record_statistics=True,
            live_buffer_size=300,
            read_batch_size=20,
            buffer_size=200,
            max_retry_count=7,
            checkpoint_after_time=1,
            checkpoint_min_count=5,
            checkpoint_max_count=50,
            subscriber_max_count=3,
            named_consumer_strategy=ConsumerStrategy.PINNED,
        ),
        (GroupConsumer("10.0.0.9:4711", "admin", "", processed=0, in_flight=7, available=3),),
        *(4, 6, None),
    )


@pytest.mark.parametrize(
    ("members", "checkpoint", "known"),
    [
        ({}, None, None),
        ({"lastProcessedEventNumber": -1, "lastKnownEventNumber": -1}, None, None),
        ({"lastProcessedEventNumber": 0, "lastKnownEventNumber": 0}, 0, 0),
        # Newer servers send 0 here if there is no number.
        (
            {"lastProcessedEventNumber": 0, "lastCheckpointedEventPosition": None, "lastKnownEventPosition": "5"},
            None,
            5,
        ),
        ({"lastCheckpointedEventPosition": "3", "lastKnownEventPosition": "C:1/P:1"}, 3, None),
        ({"lastCheckpointedEventPosition": "9" * 5000}, None, None),
    ],
)
async def test_event_numbers_of_groups_in_the_old_and_new_form(nursery, members, checkpoint, known):
    ((found,), _) = await run_call(nursery, lambda admin: admin.groups(), told([SUMMARY | members]))
    assert (found.checkpoint, found.last_known) == (checkpoint, known)


async def test_invalid_settings_of_a_group_become_none(nursery):
    for change in ({"readBatchSize": 200}, {"namedConsumerStrategy": "Mine"}, {"messageTimeoutMilliseconds": 10**400}):
        found, _ = await run_call(nursery, one_group, told(GROUP | {"config": CONFIG | change}))
        assert found.settings is None


async def test_a_partial_replay_checks_the_server_version_first(nursery):
    for version in ("20.10.6.0", "23.10", "unknown", "", "9" * 50):
        answers = told({"esVersion": version}), told({"result": "Success"})
        _, server = await run_call(nursery, lambda admin: admin.replay_parked("a/b", "g", stop_at=2), *answers)
        assert [(request.method, request.target) for request in server.requests] == [
            ("GET", "/info"),
            ("POST", "/subscriptions/a%252Fb/g/replayParked?stopAt=2"),
        ]
    await run_call(nursery, lambda admin: admin.replay_parked("s", "g", stop_at=2), Response(404), Response(200))
    # Nothing was replayed, so the outcome is not unknown.
    for old in ("20.6.0.0", "4.1.1.0"):
        error = await failure(nursery, lambda admin: admin.replay_parked("s", "g", stop_at=2), told({"esVersion": old}))
        assert type(error) is Unsupported
    error = await failure(nursery, lambda admin: admin.replay_parked("s", "g", stop_at=2), b"")
    assert type(error) is ConnectionLost


@pytest.mark.parametrize(
    "change",
    [{"eventStreamId": None}, {"connections": [1]}, {"config": {"bufferSize": "x"}}, {"parkedMessageCount": None}],
    ids=["no name", "connections", "config", "parked"],
)
async def test_an_invalid_group_raises_protocol_error(nursery, change):
    assert type(await failure(nursery, one_group, told(GROUP | change))) is ProtocolError
    assert type(await failure(nursery, lambda admin: admin.groups(), told({"groups": []}))) is ProtocolError
    assert type(await failure(nursery, lambda admin: admin.groups(), told([1]))) is ProtocolError


async def test_missing_members_get_defaults(nursery):
    found, _ = await run_call(nursery, users, told({"data": [{"loginName": "x", "fullName": None}]}))
    assert (found[0].full_name, found[0].groups, found[0].disabled) == ("", (), False)
    (found, _) = await run_call(nursery, lambda admin: admin.projections(), told({"projections": [{"name": "p"}]}))
    assert found == [ProjectionDetails("p", "", "", "", "", progress=0.0, version=0, processed=0)]


# --- secrets


async def test_no_secret_is_shown_where_a_server_repeats_it(nursery, caplog):
    caplog.set_level(logging.DEBUG)
    body = b"you sent hidden-word, YWRtaW46aGlkZGVuLXdvcmQ= and {'password': 'new-hidden-word'}"
    error = await failure(nursery, create, Response(500, (), body))
    assert str(error).endswith("500: you sent …, … and {'password': '…'}")
    body = rb'{"newPassword": "h\u00efdden"}'
    error = await failure(nursery, lambda admin: admin.reset_password("jane", "hïdden"), Response(500, (), body))
    assert str(error).endswith('500: {"newPassword": "…"}')
    assert "idden" not in caplog.text


@pytest.mark.parametrize(
    "call",
    [
        lambda admin: admin.create_user("", "hidden-word"),
        lambda admin: admin.create_user("..", "hidden-word"),
        lambda admin: admin.create_user("jane", b"hidden-word"),
        lambda admin: admin.create_user("jane", "hidden-word" * 30),
        lambda admin: admin.create_user("jane", "hidden-word\ud800"),
        lambda admin: admin.create_user("jane", "hidden-word", groups="staff"),
        lambda admin: admin.create_user("jane", "hidden-word", groups=[""]),
        lambda admin: admin.create_user("jane", "hidden-word", groups=[1]),
        lambda admin: admin.create_user("jane", "hidden-word", full_name=None),
        lambda admin: admin.reset_password("jane", 1),
        lambda admin: admin.change_password("jane", current="hidden-word", new=b"hidden-word"),
        lambda admin: admin.change_password("a:b", current="hidden-word", new="x"),
        lambda admin: admin.user(1),
        lambda admin: admin.user("\ud800"),
        lambda admin: admin.projection(""),
        lambda admin: admin.group("", "g"),
        lambda admin: admin.groups(1),
        lambda admin: admin.replay_parked("s", "g", stop_at=-1),
        lambda admin: admin.replay_parked("s", "g", stop_at=True),
        lambda admin: admin.projection_state("p", partition=1),
        lambda admin: admin.users(credentials=Credentials("a:b", "hidden-word")),
        lambda admin: admin.users(credentials=Credentials(token="hidden-word\nx")),
        lambda admin: admin.user("jane", credentials=("jane", "hidden-word")),
        lambda admin: admin.create_user("jane", "hidden-word", groups=1),
    ],
)
async def test_invalid_arguments_are_refused(nursery, call):
    error = await failure(nursery, call, Response(200))
    assert type(error) is InvalidArgument
