"""`Admin` sends what the recorded servers accepted, and understands all that they answered about projections."""

import json
from itertools import groupby
from urllib.parse import parse_qs, urlsplit

import pytest

from tests.support.grpc_server import SILENCE, Answer, GrpcServer, answer_with
from tests.support.recorded_projections import VERSIONS, conversations, load
from tests.support.web_server import WebServer, told
from trio_extreme import (
    AccessDenied,
    OperationTimedOut,
    ProjectionExists,
    ProjectionFaulted,
    ProjectionNotFound,
    ServerError,
    TrioExtremeError,
    open_admin,
)
from trio_extreme.grpc.messages import METHODS
from trio_extreme.net.http import Response

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]

URL = "esdb://admin:changeit@db:2113?tls=false"
STOPPED = {"name": "p", "status": "Stopped", "mode": "Continuous", "position": "s: 1"}
ERRORS = {
    "NotFound instead": ProjectionNotFound,
    "not found": ProjectionNotFound,
    "Conflict instead": ProjectionExists,
    "NotAuthorized instead": AccessDenied,
    "Access Denied": AccessDenied,
}


def recorded_calls(version, name):
    """Yield the first line of each call, the lines of its answers, and the whole answer."""
    lines = sorted((line for line in load(version, name) if "call" in line), key=lambda line: line["call"])
    for _, group in groupby(lines, key=lambda line: line["call"]):
        first, *rest, last = group
        answers = [line for line in rest if "<" in line]
        bodies = tuple(bytes.fromhex(line["wire"]) for line in answers)
        answer = Answer(bodies, last["status"], last.get("details", ""), tuple(last.get("trailers", {}).items()))
        yield first, answers, SILENCE if last.get("by") == "client" else answer


def call_like(admin, method, options):
    """Return the call of `Admin` that sends this request, or None if it never sends such a one."""
    name, query, continuous = options.get("name"), options.get("query"), options.get("continuous", {})
    emit, track = continuous.get("emit_enabled", False), continuous.get("track_emitted_streams", False)
    if method == "Create" and continuous and query and (emit or not track):
        return admin.create_projection(continuous["name"], query, emit=emit, track_emitted_streams=track)
    if method == "Update" and "emit_enabled" in options:
        return admin.update_projection(name, query, emit=options["emit_enabled"])
    if method == "Delete":
        return admin.delete_projection(**options)
    if method in ("State", "Result", "Enable", "Reset"):
        wanted = f"projection_{method}" if method in ("State", "Result") else f"{method}_projection"
        return getattr(admin, wanted.lower())(**options)
    return {"Statistics": admin.projection, "Disable": admin.disable_projection}.get(method, lambda _: None)(name)


async def outcome_of(call):
    try:
        return await call
    except TrioExtremeError as error:
        return type(error)


def without_times(value):
    return json.loads(json.dumps(value), object_hook=lambda members: members | {"created": None})


@pytest.mark.parametrize(
    ("version", "name"), conversations("access", "definition", "emit", "event", "faults", "output", "sources")
)
async def test_calls_over_grpc(version, name, nursery):
    count = 0
    for first, answers, answer in recorded_calls(version, f"grpc_projection_{name}"):
        method = first["method"]
        server = GrpcServer(nursery, {"Projections/Statistics": answer_with("Projections/Statistics", details=STOPPED)})
        server.answers[method] = answer
        async with open_admin(URL, connect=server.connect) as admin:
            service, _, short = method.partition("/")
            call = call_like(admin, short, first[">"]["options"]) if service == "Projections" else None
            if call is None:
                continue
            found = await outcome_of(call)
        count += 1
        assert (method, METHODS[method].request.FromString(bytes.fromhex(first["wire"]))) in server.requests
        if answer == SILENCE:
            assert found is OperationTimedOut
        elif answer.status != "OK":
            assert found is next(error for text, error in ERRORS.items() if answer.details.endswith(text))
        elif short == "Statistics":
            details = answers[0]["<"]["details"]
            assert (found.status, found.reason) == (details["status"], details.get("stateReason", ""))
            assert (found.version, found.progress) == (int(details.get("version", 0)), details.get("progress", 0))
        else:
            assert without_times(found) == without_times(answers[0]["<"].get(short.lower()) or None)
    assert count >= 5


@pytest.mark.parametrize("version", VERSIONS)
async def test_the_stored_definition_decides_what_ensure_does(version, nursery, monkeypatch):
    monkeypatch.setattr("trio_extreme.admin.deploying._ROUNDS", 2)
    reads = [call for call in recorded_calls(version, "grpc_projection_definition") if "Read" in call[0]["method"]]
    query = next(
        line[">"]["options"]["query"]
        for line in load(version, "grpc_projection_definition")
        if "Projections" in line.get("method", "")
    )
    outcomes = []
    for first, _, answer in reads:
        statistics = answer_with("Projections/Statistics", details=STOPPED)
        answers = {"Streams/Read": answer, "Projections/Statistics": statistics, "Projections/Update": Answer()}
        server = GrpcServer(nursery, answers)
        async with open_admin(URL, connect=server.connect) as admin:
            outcomes.append(await outcome_of(admin.ensure_projection("defined", query, emit=True, reset=False)))
        assert (
            "Streams/Read",
            METHODS["Streams/Read"].request.FromString(bytes.fromhex(first["wire"])),
        ) in server.requests
    # The second has lost `emit` to `no_emit_options`. The last is deleted, although this server still reports it.
    assert outcomes == ["unchanged", "updated", "updated", OperationTimedOut]


@pytest.mark.parametrize("version", VERSIONS)
async def test_calls_over_http(version, nursery):
    lines = load(version, "http_own_projection")
    query, stopped = lines[0]["body"], told(STOPPED)

    def page(index):
        answer = lines[index]["answer"]
        return Response(
            lines[index]["status"], (), (answer if isinstance(answer, str) else json.dumps(answer)).encode()
        )

    def delete(admin):
        return admin.delete_projection("mine", delete_state_stream=True, delete_checkpoint_stream=True)

    # The call, the recorded request that it sends, all answers, and its outcome.
    cases = [
        (lambda admin: admin.create_projection("mine", query, emit=True), 0, [page(0), stopped], None),
        (lambda admin: admin.create_projection("mine", query, emit=True), 1, [page(1)], ProjectionExists),
        (lambda admin: admin.ensure_projection("mine", query, emit=True), 3, [stopped, page(3), stopped], "unchanged"),
        (lambda admin: admin.projection_result("mine"), 5, [page(5), stopped, page(5)], None),
        (lambda admin: admin.update_projection("mine", lines[6]["body"]), 6, [page(6), stopped], None),
        (lambda admin: admin.delete_projection("mine"), 8, [stopped, page(8)], ServerError),
        (lambda admin: admin.abort_projection("mine"), 9, [page(9)], None),
        *((delete, index, [page(10), page(12), page(13), page(14)], None) for index in (10, 12, 13, 14)),
        (lambda admin: admin.update_projection("mine", query), 16, [page(16)], ProjectionNotFound),
        (lambda admin: admin.create_projection("broken", "fromStream("), 18, [page(17), page(18)], ProjectionFaulted),
    ]
    for call, index, answers, outcome in cases:
        server = WebServer(nursery, *answers)
        async with open_admin("eventstore://admin:changeit@db?http_host=db&tls=false", connect=server.connect) as admin:
            assert await outcome_of(call(admin)) == outcome
        sent = [(one.method, *parts_of(one.target), one.body.decode() or None) for one in server.requests]
        assert (lines[index]["method"], *parts_of(lines[index]["path"]), lines[index]["body"]) in sent


def parts_of(target):
    url = urlsplit(target)
    return url.path, parse_qs(url.query)
