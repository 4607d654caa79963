"""`append_atomically` sends what recorded clients sent, and understands what the server answered."""

from base64 import b64encode
from collections import defaultdict
from uuid import UUID

import pytest
from google.protobuf.json_format import ParseDict

from tests.grpc.replay import FOLDER, Labels, encode, load
from tests.support.grpc_nodes import open_over_grpc
from trio_extreme import (
    ANY,
    AccessDenied,
    AppendConflict,
    BadRequest,
    InvalidArgument,
    NewAppend,
    NewEvent,
    NotMaster,
    StreamDeleted,
)
from trio_extreme.embedded.grpc.v2 import appends
from trio_extreme.grpc.calls import CallFailed, Status
from trio_extreme.grpc.messages import METHODS, error_details

SESSION, RECORDS = "StreamsService/AppendSession", "StreamsService/AppendRecords"
ERRORS = {
    "ACCESS_DENIED": AccessDenied,
    "APPEND_CONSISTENCY_VIOLATION": (AppendConflict, StreamDeleted),
    "APPEND_RECORD_SIZE_EXCEEDED": BadRequest,
    "APPEND_TRANSACTION_SIZE_EXCEEDED": BadRequest,
    "NOT_LEADER_NODE": NotMaster,
    "STREAM_REVISION_CONFLICT": AppendConflict,
    "STREAM_TOMBSTONED": StreamDeleted,
}
"""The error for each reason. The client refuses by itself whatever has another one, such as BAD_REQUEST."""


class RecordedCall:
    """One call, and the same as arguments of `append_atomically`."""

    def __init__(self, lines):
        self.method = METHODS[lines[0]["method"]]
        self.end = lines[-1]
        self.answer = next((line["<"] for line in lines if "<" in line), None)
        self.requests = [
            self.method.request.FromString(encode(one, self.method.request, Labels())) for one in lines if ">" in one
        ]
        self.received = []
        self.events, self.expected = defaultdict(list), {}
        for request in self.requests:
            for check in getattr(request, "checks", ()):
                self.expected[check.stream_state.stream] = check.stream_state.expected_state
            if hasattr(request, "stream") and request.HasField("expected_revision"):
                self.expected[request.stream] = request.expected_revision
            for record in request.records:
                self.events[getattr(request, "stream", record.stream)].append(record)

    async def make(self, conn):
        given = [
            NewAppend(stream, [as_event(record) for record in records], self.expected.get(stream, ANY))
            for stream, records in self.events.items()
        ]
        checks = {stream: state for stream, state in self.expected.items() if stream not in self.events}
        return await conn.append_atomically(given, checks=checks)

    async def serve(self, call):
        self.received = []
        while (request := await call.receive()) is not None:
            self.received.append(request)
        if self.answer is not None:
            position = "-1" if self.answer["position"] == "-1" else "1000"
            await call.send_encoded(
                [ParseDict(self.answer | {"position": position}, self.method.response()).SerializeToString()]
            )
            return
        status = error_details.DetailedStatus()
        ParseDict({"details": self.end["status_details"]}, status, descriptor_pool=status.DESCRIPTOR.file.pool)
        trailer = b64encode(status.SerializeToString()).decode().rstrip("=")
        raise CallFailed(Status[self.end["status"]], self.end["details"], grpc_status_details_bin=trailer)


def as_event(record):
    event_id = UUID(record.record_id) if record.record_id else None
    return NewEvent(record.schema.name, record.data, id=event_id, is_json=record.schema.format == 1)


def recorded_calls(method):
    """Yield the calls of a method with an answer, or with an error that a client of ours can get."""
    for path in sorted(FOLDER.glob("v2_*.jsonl")):
        calls = defaultdict(list)
        for line in load("26.1", path) if path.stem != "v2_large" else ():
            calls[line.get("call")].append(line)
        for lines in calls.values():
            reason = lines[-1].get("status_details", [{}])[0].get("reason")
            is_plain = lines[0].get(">") != "(raw bytes)"
            if lines[0].get("method") == method and is_plain and (lines[-1]["status"] == "OK" or reason in ERRORS):
                yield RecordedCall(lines), ERRORS.get(reason)


@pytest.mark.parametrize(("method", "least"), [(SESSION, 50), (RECORDS, 90)])
async def test_every_recorded_answer_is_understood(method, least, monkeypatch, autojump_clock):
    async def serve(_, call):
        await recorded.serve(call)

    monkeypatch.setattr(appends, "HANDLERS", {method: serve})
    understood = 0
    async with open_over_grpc(operation_timeout=2) as (_, conn):
        for recorded, error in recorded_calls(method):
            if error is NotMaster:
                continue
            try:
                await check(conn, recorded, error)
            except InvalidArgument:
                assert recorded.received == []
            else:
                understood += 1
    assert understood >= least


async def check(conn, recorded, error):
    if error is None:
        results = await recorded.make(conn)
        numbers = recorded.answer.get("output") or recorded.answer["revisions"]
        assert [result.last for result in results] == [
            int(one.get("revision", one.get("stream_revision"))) for one in numbers
        ]
        assert (results[0].position is None) == (recorded.answer["position"] == "-1")
    else:
        with pytest.raises(error) as caught:
            await recorded.make(conn)
        for conflict in getattr(caught.value, "conflicts", ()):
            assert f"'{conflict.stream}'" in recorded.end["details"]
    sent = {record.record_id for request in recorded.received for record in request.records}
    assert sent >= {record.record_id for records in recorded.events.values() for record in records} - {""}
