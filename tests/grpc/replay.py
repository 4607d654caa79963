"""Replays recorded gRPC conversations against an embedded node, and compares the answers.

recordings/ has one file for each conversation. It was recorded on 22.10, 23.10 and 26.1, unless its first line lists
`versions`. `only` names the versions that have a line; the others are the same on all. `append` and `group` lines are
writes on another connection.

A label such as ~p1 stands for a value that the server made: on first use it is bound to the value that the node
answers, and from then on it has to be that. ~text, ~number and ~time were different each time.
"""

import base64
import json
import re
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from urllib.parse import unquote

import trio
from google.protobuf.json_format import ParseDict
from google.protobuf.message_factory import GetMessageClass

from tests.grpc.client import frame, named, open_client, proposed
from trio_extreme.embedded.cluster.states import State
from trio_extreme.embedded.grpc.http2 import RequestReset

FOLDER = Path(__file__).with_name("recordings")
LABEL = re.compile(r"~(p|id)\d+")
CHANGING = ("~text", "~number", "~time", "~sometimes", "~list", "~object")


def load(version, name):
    """Return the lines of a conversation, which is given by its name or by the path of its file."""
    path = name if isinstance(name, Path) else FOLDER / f"{name}.jsonl"
    lines = map(json.loads, path.read_text("utf-8").splitlines())
    return [line for line in lines if version in line.get("only", [version])]


def versions_of(name):
    """Return the versions on which a conversation was recorded."""
    with (FOLDER / f"{name}.jsonl").open(encoding="utf-8") as file:
        return json.loads(file.readline()).get("versions", ["22.10", "23.10", "26.1"])


class Labels:
    """The values of the labels in this run."""

    def __init__(self):
        self.values = {}

    def compare(self, recorded, got, path="answer"):
        """Yield the differences between the recorded answer and the node's, and bind new labels."""
        if isinstance(recorded, dict) and isinstance(got, dict):
            for key in recorded.keys() | got.keys():
                if key in got or recorded[key] != "~sometimes":
                    yield from self.compare(recorded.get(key), got.get(key), f"{path}.{key}")
        elif isinstance(recorded, list) and isinstance(got, list) and len(recorded) == len(got):
            for index, pair in enumerate(zip(recorded, got, strict=True)):
                yield from self.compare(*pair, f"{path}[{index}]")
        elif isinstance(recorded, str) and LABEL.fullmatch(recorded) and got is not None:
            known = self.values.setdefault(recorded, got)
            if known != got:
                yield f"{path} is {got!r}, and {recorded} was {known!r}"
        elif self.fill_text(recorded) != got and (recorded not in CHANGING or got is None):
            yield f"{path} is {got!r}, recorded {recorded!r}"

    def fill_text(self, text):
        """Replace the labels inside a text such as C:~p5/P:~p5."""
        return LABEL.sub(lambda label: self.values.get(label[0], label[0]), text) if isinstance(text, str) else text

    def fill(self, value):
        """Replace labels with their values."""
        if isinstance(value, dict):
            return {key: self.fill(inner) for key, inner in value.items()}
        if isinstance(value, list):
            return [self.fill(inner) for inner in value]
        if isinstance(value, str) and value.startswith("~p"):
            label, _, more = value.partition("+")
            return str(int(self.values.get(label, 0)) + int(more or 0))
        return self.values.get(value, value) if isinstance(value, str) else value


def encode(line, kind, labels):
    """Return the bytes to send for a recorded request."""
    if "wire" in line and not LABEL.search(json.dumps(line[">"])):
        return bytes.fromhex(line["wire"])
    return kind(**_convert(labels.fill(line[">"]), kind.DESCRIPTOR)).SerializeToString()


def _convert(value, descriptor):
    """Convert recorded JSON to the fields of a message. `ParseDict` needs base64, which is slow for large events."""
    if descriptor.full_name.startswith("google.protobuf"):
        return ParseDict(value, GetMessageClass(descriptor)())
    fields = dict(value)
    for key, inner in value.items():
        field = descriptor.fields_by_name[key]
        if field.type == field.TYPE_BYTES:
            if size := re.fullmatch(r"\((\d+) bytes\)", inner):
                fields[key] = bytes(int(size[1]))
            else:
                fields[key] = base64.b64decode(inner[7:]) if inner.startswith("base64:") else inner.encode()
        elif field.type in (field.TYPE_INT64, field.TYPE_SINT64, field.TYPE_UINT64):
            fields[key] = int(inner)
        elif key == "properties":
            kind = GetMessageClass(field.message_type.fields_by_name["value"].message_type)
            fields[key] = {name: ParseDict(one, kind()) for name, one in inner.items()}
        elif (kind := field.message_type) and not kind.GetOptions().map_entry:
            fields[key] = [_convert(one, kind) for one in inner] if isinstance(inner, list) else _convert(inner, kind)
    return fields


async def append(client, labels, line):
    """Append the events of an `append` line."""
    events = [
        proposed(
            event["data"].encode(),
            event.get("type", "tested"),
            event.get("content-type", "application/json"),
            event.get("id"),
        )
        for event in line["events"]
    ]
    position = await client.append(line["append"], *events)
    if "position" in line:
        labels.values.setdefault(line["position"], position)


async def create_group(client, line):
    settings = {
        "max_retry_count": 10,
        "min_checkpoint_count": 10,
        "max_checkpoint_count": 1000,
        "live_buffer_size": 500,
        "read_batch_size": 20,
        "history_buffer_size": 500,
        "message_timeout_ms": 30000,
        "checkpoint_after_ms": 2000,
        "consumer_strategy": "RoundRobin",
        "extra_statistics": line.get("extra_statistics", False),
    }
    stream = named(line["group"]) | {line.get("start_from", "start"): {}}
    await client.ask("PersistentSubscriptions/Create", group_name="group", stream=stream, settings=settings)


async def replay(version, name, *nodes):  # noqa: C901, PLR0912 - one loop over the conversation
    """Replay one conversation, and return the differences. The first node is the one that leads the others."""
    labels, calls, differences = Labels(), {}, []
    async with AsyncExitStack() as stack:
        other = await stack.enter_async_context(open_client(nodes[0], login="admin:changeit"))
        clients = {
            f"node{number}": await stack.enter_async_context(open_client(node)) for number, node in enumerate(nodes, 1)
        }
        began = trio.current_time()
        note = ""
        lines = load(version, name)
        for index, line in enumerate(lines):
            note = line.get("note", note)
            if "append" in line:
                await append(other, labels, line)
            elif "group" in line:
                await create_group(other, line)
            elif "kill" in line:
                nodes[0].faults.kill()
            elif "restart" in line:
                nodes[0].faults.restart(graceful=True)
                await trio.sleep(1)
                clients["node1"] = await stack.enter_async_context(open_client(nodes[0]))
            elif line.get("note") == "SIGTERM":
                nodes[0].faults.restart(down=60, graceful=True)
            if "call" not in line:
                continue
            if trio.current_time() < began + line["t"]:
                await trio.sleep_until(began + line["t"])
            number = line["call"]
            if "method" in line:
                metadata = line.get("metadata", {})
                if "deadline" in line:
                    metadata["grpc-timeout"] = f"{line['deadline'] * 1000:.0f}m"
                client = clients[choose_node(line, nodes)]
                calls[number] = client.call(line["method"], login=line.get("login"), metadata=metadata)
            call = calls[number]
            data = frame(encode(line, call.method.request, labels)) if ">" in line else b""
            if call.status is None and (data or line.get("end")):
                # The node may end the call before it has everything.
                with suppress(RequestReset):
                    await call.request.send(data, end=is_last(lines[index:], call))
            # The clock only moves once the node has done all that it can.
            await trio.sleep(0.003)
            if "<" in line:
                got = await call.next_answer()
                differences += [f"{note}: call {number}: {text}" for text in labels.compare(line["<"], got)]
            if line.get("cancel"):
                call.request.reset()
            if "status" in line and line.get("by") != "client":
                differences += compare_end(line, call, note, labels)
            elif line.get("http_status") == 404 and call.status[":status"] != "404":
                differences.append(f"{note}: call {number} has the HTTP status {call.status[':status']}")
            elif line.get("details") == "connection lost" and call.failure is None:
                differences.append(f"{note}: call {number} has not lost its connection")
    return differences


def choose_node(line, nodes):
    """Return the name of the node that gets a call."""
    if line.get("node") != "next leader":
        return line.get("node", "node1")
    return next(f"node{number}" for number, node in enumerate(nodes, 1) if node.member().state is State.MASTER)


def is_last(lines, call):
    """Return whether the client ends its side with the first line: methods with a single request do not show that."""
    if lines[0].get("end"):
        return True
    kind = call.method.request.DESCRIPTOR
    if kind.full_name.endswith((".AppendReq", ".BatchAppendReq", ".AppendRequest", "persistent_subscriptions.ReadReq")):
        return False
    return not any(">" in line and line.get("call") == lines[0]["call"] for line in lines[1:])


def compare_end(line, call, note, labels):
    """Yield the differences between the recorded end of a call and the node's."""
    if call.answers and "left_out" not in line:
        yield f"{note}: call {line['call']} also answers {call.answers}"
    if call.status is None or "grpc-status" not in call.status:
        yield f"{note}: call {line['call']} has not ended ({call.failure}), recorded {line['status']}"
        return
    status = call.code
    details = unquote(call.status.get("grpc-message", ""))
    wanted = (line["status"], line.get("details", "") if status != "UNKNOWN" else details)
    if (status, details) != wanted:
        yield f"{note}: call {line['call']} ends with {(status, details)}, recorded {wanted}"
    trailers = {key: call.status.get(key, "") for key in line.get("trailers", {})}
    for text in labels.compare(line.get("trailers", {}), trailers, "trailers"):
        yield f"{note}: call {line['call']}: {text}"
    for text in labels.compare(line.get("status_details", []), call.details, "status_details"):
        yield f"{note}: call {line['call']}: {text}"
