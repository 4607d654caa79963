"""The standard projections write each link once and in order."""

import json
from collections import Counter, deque
from operator import itemgetter
from uuid import UUID

import pytest
import trio
from hypothesis import given, strategies as st

from tests.conformance.compare import without_positions_and_times
from tests.conformance.recorded import load
from tests.conformance.replay import recorded_conversation, replay
from tests.embedded.raw_client import (
    Server,
    append,
    connect_raw,
    delete,
    link,
    new_event,
    new_events,
    read_stream,
    subscribe,
)
from trio_extreme.embedded import User, open_node, run_inline
from trio_extreme.embedded.projections.configuration import Configuration
from trio_extreme.embedded.projections.standard import DELAY, STEP, StandardProjections
from trio_extreme.embedded.storage.reading import StreamResult
from trio_extreme.embedded.storage.records import LogPosition, make_event, make_record
from trio_extreme.embedded.storage.storage import Batch
from trio_extreme.embedded.versions import VERSIONS
from trio_extreme.model.values import Credentials
from trio_extreme.wire.commands import Command

FORWARD = Command.READ_STREAM_EVENTS_FORWARD
WIDE = 2**63 - 1


class ProjectingServer(Server):
    """A `Server` with projections that run on request."""

    def __post_init__(self):
        super().__post_init__()
        self.reopen()

    def reopen(self):
        """Reload the projections from the store, like a new process."""
        self.timers = timers = deque()
        self.projections = StandardProjections(self.store, self.service.hub, lambda _, call: timers.append(call))
        self.projections.wake()

    def run(self, most=10_000):
        """Run pending timers, including new ones, and return their number."""
        for count in range(most):
            if not self.timers:
                return count
            self.timers.popleft()()
        return most

    def project(self, stream="people-1", count=1):
        """Write events and let the projections process them."""
        self.write(stream, new_events(count))
        self.run()

    def links(self, stream):
        self.run()
        return [record.event.data.decode() for record in self.store.records(stream)]

    def tags(self, stream):
        self.run()
        return [json.loads(record.event.metadata) for record in self.store.records(stream)]

    def written(self):
        """Return the records that projections wrote."""
        self.run()
        return [record for record in log_of(self) if record.stream.startswith(("$ce-", "$et-", "$s", "$category-"))]


@pytest.fixture
def version():
    return "4.1.1"


@pytest.fixture
def server(version):
    return ProjectingServer(version)


def log_of(server):
    return list(server.store.storage.forward(LogPosition(0, 0), 1_000_000))


@pytest.mark.parametrize(
    ("stream", "category"),
    [("people-1", "people"), ("a-b-c", "a"), ("a-", "a"), ("people", None), ("-1", None), ("$sys-1", None), ("", None)],
)
def test_the_category_is_the_name_before_the_first_dash(stream, category):
    assert Configuration().category_of(stream) == category


def test_system_streams_and_the_projections_own_links_are_ignored(server):
    server.write("$mine-1", new_events(2))
    server.write("$$$mine-1", [new_event("$metadata", b"{}")])
    assert server.written() == []
    server.project()
    count = len(log_of(server))
    assert server.run() == 0
    server.projections.wake()
    assert (server.run(), len(log_of(server))) == (1, count)


def test_links_inherit_the_correlation_id_of_json_events(server):
    metadata = b'{"$correlationId":"abc", "a": 1}'
    others = [new_event(metadata=other) for other in (b'{"$correlationId":5}', b"[]", b"no JSON", b"")]
    server.write("people-1", [new_event(metadata=metadata), new_event(metadata=metadata, is_json=False), *others])
    assert [tag.get("$correlationId") for tag in server.tags("$ce-people")] == ["abc", None, "5", None, None, None]
    assert list(server.tags("$ce-people")[0]) == ["$v", "$c", "$p", "$o", "$causedBy", "$correlationId"]


def test_links_are_followed(server):
    """As 4.1.1 did: `tests/conformance/recordings/4.1.1/read_links`, and the end of its log in `read_all`."""
    server.write("ln-1", new_events(3))
    targets = ["0@ln-1", "2@ln-1", "9@ln-1", "0@nosuch", "rubbish"]
    server.write("links-1", [*map(link, targets), new_event("tested")])
    assert server.links("$ce-links") == ["0@ln-1", "2@ln-1", "-1@", "-1@", "5@links-1"]
    assert [("$causedBy" in tag, tag["$o"]) for tag in server.tags("$ce-links")] == [
        (has_cause, "links-1") for has_cause in (True, True, False, False, True)
    ]
    assert server.tags("$ce-links")[1]["$causedBy"] == str(UUID(bytes_le=server.store.records("ln-1")[2].id))
    # `$by_event_type` ignores links.
    assert server.links("$et-$>") == []
    assert server.links("$et-tested") == ["5@links-1"]
    assert server.links("$streams") == ["0@ln-1", "0@links-1"]
    server.write("indirect-1", [link("1@links-1")])
    assert server.links("$ce-indirect") == ["2@ln-1"]


@pytest.mark.parametrize(("version", "number"), [("3.9.4", 2**31 - 1), ("4.1.1", WIDE)])
def test_a_hard_delete_is_linked_as_deleted(server, version, number):
    """As 4.1.1 did: the end of its log in `tests/conformance/recordings/4.1.1/read_all`."""
    server.write("ln-1", new_events(1))
    server.ask(Command.DELETE_STREAM, delete("ln-1", hard=True))
    assert server.links("$ce-ln") == ["0@ln-1", f"{number}@ln-1"]
    assert server.links("$et-$deleted") == [f"{number}@ln-1"]
    assert list(server.tags("$ce-ln")[1]) == ["$v", "$c", "$p", "$o", "$deleted", "$causedBy"]
    assert list(server.tags("$et-$deleted")[0]) == ["$v", "$c", "$p", "$deleted", "$causedBy"]
    assert server.tags("$ce-ln")[1]["$deleted"] == -1


@pytest.mark.parametrize("version", VERSIONS)
def test_a_soft_delete_is_linked_as_deleted(server, version):
    server.write("ln-1", new_events(1))
    server.ask(Command.DELETE_STREAM, delete("ln-1"))
    assert server.links("$ce-ln") == ["0@ln-1", "0@$$ln-1"]
    tag = server.tags("$ce-ln")[1]
    assert (tag["$o"], tag["$deleted"]) == ("ln-1", -1)
    # A server bug: the link combines the number in the metastream with the name of the stream.
    assert server.links("$et-$deleted") == ["0@ln-1"]
    assert server.links("$streams") == ["0@ln-1", "0@$$ln-1"]


@pytest.mark.parametrize("version", VERSIONS)
def test_metadata_events_are_linked_by_type_and_on_some_servers_by_category(server, version):
    server.write("ln-1", new_events(1))
    server.write(
        "$$ln-1", [new_event("$metadata", b'{"$maxCount":5}'), new_event("other", b'{"$tb":9223372036854775807}')]
    )
    assert server.links("$et-$metadata") == ["0@ln-1"]
    assert server.links("$et-other") == ["1@ln-1"]
    categorized = ["0@$$ln-1", "1@$$ln-1"] if server.store.version.categorizes_metadata else []
    assert server.links("$ce-ln") == ["0@ln-1", *categorized]
    assert not any("$deleted" in tag for tag in server.tags("$ce-ln"))


async def test_the_links_match_those_of_a_recorded_server(autojump_clock):
    recording = load("4.1.1", "subscribe_all")
    theirs, ours = recorded_conversation(recording), await replay(recording, projections=True)
    # Six links for two events, and the ACLs of the two streams that were new.
    assert made_by_projections(theirs).total() == 8
    assert made_by_projections(ours) == made_by_projections(theirs)


def made_by_projections(conversation):
    """Ignore order and numbers: a server's projections run concurrently, and their streams were not empty."""
    pushed = [answer.content for answer in conversation.answers if answer.command == "STREAM_EVENT_APPEARED"]
    events = [content["event"]["event"] for content in pushed if isinstance(content, dict)]
    fields = itemgetter("event_stream_id", "event_type", "data", "data_content_type", "metadata_content_type")
    return Counter(
        (*fields(event), without_positions_and_times(event["metadata"]))
        for event in events
        if event["event_stream_id"].startswith(("$ce-", "$et-", "$streams", "$category-", "$$$ce-", "$$$category-"))
    )


def test_every_user_may_read_streams_of_links(server):
    server.users["jane"] = User("x")
    jane = Credentials("jane", "x")
    assert server.ask(FORWARD, read_stream("$ce-people"), jane).result == StreamResult.AccessDenied
    for _ in range(2):
        server.project()
    for stream in ("$ce-people", "$et-happened", "$streams", "$category-people"):
        assert server.ask(FORWARD, read_stream(stream), jane).result == StreamResult.Success
    assert server.ask(Command.WRITE_EVENTS, append("$ce-people", new_events(1)), jane).result != 0
    (acl,) = server.store.records("$$$ce-people")
    assert (acl.type, acl.event.data) == ("$metadata", b'{"$acl":{"$r":"$all","$mr":"$all"}}')


def test_a_hard_deleted_stream_of_links_is_skipped_even_after_a_reset(server):
    server.project()
    server.ask(Command.DELETE_STREAM, delete("$ce-people", hard=True))
    server.write("people-1", new_events(2))
    assert server.links("$ce-people") == ["0@people-1"]
    assert server.links("$et-happened") == ["0@people-1", "1@people-1", "2@people-1"]
    server.projections.reset(server.projections.state("$by_category"))
    server.write("orders-1", new_events(1))
    assert (server.links("$ce-people"), server.links("$ce-orders")) == (["0@people-1"], ["0@orders-1"])


def test_existing_events_are_projected_in_steps(server):
    server.timers.clear()
    for number in range(10):
        server.write(f"people-{number}", new_events(STEP // 2))
    server.reopen()
    steps = server.run()
    assert steps > 10 * (STEP // 2) // STEP
    assert server.links("$ce-people") == [
        f"{event}@people-{number}" for number in range(10) for event in range(STEP // 2)
    ]


def test_a_restart_finds_its_position_among_many_streams_and_ignored_events(server):
    server.write("types", [new_event(f"type{number}") for number in range(STEP)])
    server.project()
    server.write("$mine", new_events(2 * STEP))
    server.write("people-1", new_events(1))
    server.reopen()
    assert server.links("$ce-people") == ["0@people-1", "1@people-1"]


@pytest.mark.parametrize(
    "metadata",
    [
        "",
        "no JSON",
        "[]",
        "[" * 100_000,
        '{"$c":"1","$p":"1"}',
        '{"$c":true,"$p":true}',
        '{"$c":-1,"$p":-1}',
        '{"$c":1e400,"$p":0}',
        f'{{"$c":{2**63},"$p":{2**63}}}',
        # Inside a record, past the end of the log, and at the next event.
        '{"$c":169,"$p":169}',
        '{"$c":999999999,"$p":999999999}',
        '{"$c":NEXT_ONE,"$p":NEXT_ONE}',
    ],
    ids=lambda metadata: metadata[:30],
)
def test_forged_links_do_not_move_the_position(server, metadata):
    """`trio-extreme import` can write the links of another store."""
    server.project()

    def forge(position):
        signed = metadata.replace("NEXT_ONE", f"{position:8}").encode()
        server.write("$ce-people", [new_event("$>", b"forged", metadata=signed)])

    before = server.store.log.end
    forge(0)
    size = server.store.log.end - before
    forge(server.store.log.end + size)
    server.write("people-2", new_events(1))
    server.reopen()
    assert server.links("$ce-people") == ["0@people-1", "forged", "forged", "0@people-2"]
    assert server.links("$et-happened") == ["0@people-1", "0@people-2"]


def test_links_lost_in_a_crash_are_written_again(server):
    server.write("people-1", new_events(2))
    server.run(1)
    storage = server.store.storage
    end = server.store.records("people-1")[-1].end
    lost = [record for record in log_of(server) if record.position >= end]
    assert len(lost) > 4
    storage._log = storage._log[: -len(lost)]
    for record in lost:
        storage._streams.pop(record.stream, None)
    storage.end = end
    server.projections.restart()
    assert server.links("$ce-people") == ["0@people-1", "1@people-1"]
    assert server.links("$streams") == ["0@people-1"]


def test_links_to_events_of_a_transaction_have_both_positions(server):
    storage = server.store.storage
    batch = Batch(storage)
    first, commit = batch.end, batch.end + 200
    event = make_event("people-1", 0, new_event(), 0)
    batch.write(make_record(first, 100, event, (commit, commit + 100)))
    batch.write(make_record(first + 100, 100, make_event("people-1", 1, new_event(), 0), (commit, commit + 100)))
    storage.add(batch)
    server.project()
    server.reopen()
    assert server.links("$ce-people") == ["0@people-1", "1@people-1", "2@people-1"]
    positions = [(tag["$c"], tag["$p"]) for tag in server.tags("$ce-people")]
    assert positions == [(commit, first), (commit, first + 100), (commit + 100, commit + 100)]


def test_projections_wait_while_the_disk_is_overloaded(server):
    server.run()
    is_overloaded = True
    server.projections._is_overloaded = lambda: is_overloaded
    server.write("people-1", new_events(1))
    assert server.run(5) == 5
    assert server.store.records("$ce-people") == ()
    is_overloaded = False
    assert server.links("$ce-people") == ["0@people-1"]


def test_a_projection_stays_disabled_after_a_restart(server):
    server.projections.disable(server.projections.state("$streams"))
    server.project()
    server.reopen()
    server.write("people-2", new_events(1))
    assert server.links("$streams") == []
    assert not server.projections.state("$streams").is_enabled
    server.projections.enable(server.projections.state("$streams"))
    # Restart while it is catching up.
    server.reopen()
    # Release 0.1.0 would take a higher stored version for a reset.
    assert json.loads(server.links("$projections-$streams")[-1])["version"] == 1
    assert server.projections.state("$streams").signature.endswith(":-1:3:3")
    assert server.links("$streams") == ["0@people-1", "0@people-2"]
    server.reopen()
    assert server.links("$streams") == ["0@people-1", "0@people-2"]


def test_an_enabled_projection_catches_up_in_steps(server):
    server.projections.disable(server.projections.state("$by_event_type"))
    server.project(count=3 * STEP)
    server.projections.enable(server.projections.state("$by_event_type"))
    server.run(1)
    # Other projections keep running meanwhile.
    server.write("people-2", new_events(1))
    server.run(2)
    assert len(server.store.records("$ce-people")) == 3 * STEP + 1
    assert STEP <= len(server.store.records("$et-happened")) < 3 * STEP
    server.reopen()
    assert server.links("$et-happened") == [*(f"{n}@people-1" for n in range(3 * STEP)), "0@people-2"]
    assert server.projections.state("$by_event_type").is_up_to_date


def test_a_reset_hides_the_old_links_and_writes_new_ones(server):
    server.write("people-1", new_events(2))
    assert server.links("$ce-people") == ["0@people-1", "1@people-1"]
    server.write("$$$ce-people", [new_event("$metadata", b'{"$maxCount": 100}')])
    category = server.projections.state("$by_category")
    server.projections.reset(category)
    assert (category.version, category.epoch) == (2, 2)
    assert server.links("$ce-people") == [*2 * ["0@people-1", "1@people-1"]]
    metadata = server.store.metadata("$ce-people")
    assert (metadata.truncate_before, metadata.max_count) == (2, None)
    number = category.number
    assert [tag["$v"] for tag in server.tags("$ce-people")] == [*2 * [f"{number}:-1:1:3"], *2 * [f"{number}:2:2:3"]]
    # Later links do not truncate again.
    server.write("people-1", new_events(1))
    server.reopen()
    server.write("people-1", new_events(1))
    assert server.links("$ce-people")[4:] == ["2@people-1", "3@people-1"]
    assert server.store.metadata("$ce-people").truncate_before == 2
    assert server.links("$et-happened") == [f"{number}@people-1" for number in range(4)]
    server.projections.reset(server.projections.state("$by_category"))
    assert len(server.links("$ce-people")) == 10
    assert server.store.metadata("$ce-people").truncate_before == 6


def test_a_reset_of_a_disabled_projection_waits_until_it_is_enabled(server):
    server.write("people-1", new_events(1))
    streams = server.projections.state("$streams")
    server.run()
    server.projections.disable(streams)
    server.projections.reset(streams)
    assert server.links("$streams") == ["0@people-1"]
    server.projections.enable(streams)
    assert server.links("$streams") == ["0@people-1", "0@people-1"]
    assert server.store.metadata("$streams").truncate_before == 1


def test_disabling_right_after_a_restart_finds_the_position_first(server):
    server.project(count=2 * STEP)
    server.write("$mine", new_events(3 * STEP))
    server.reopen()
    server.projections.disable(server.projections.state("$by_category"))
    assert len(server.links("$ce-people")) == 2 * STEP
    assert server.projections.state("$by_category").position is not None


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"[]",
        b"{}",
        b'{"enabled": false, "version": 1, "place": null}',
        b'{"enabled": false, "version": 1, "place": [1]}',
        b'{"enabled": false, "version": 1, "place": [1, "x"]}',
        b'{"enabled": false, "version": 1, "place": [-1, 0]}',
        b'{"enabled": false, "version": 0, "place": [0, 0]}',
        b'{"enabled": false, "version": "x", "place": [0, 0]}',
        b'{"started": "x", "enabled": true, "version": 1, "place": null}',
        b"[" * 100_000,
    ],
    ids=lambda data: f"{len(data)}-{data[:60].decode()}",
)
def test_an_invalid_stored_state_is_ignored(server, data):
    server.project()
    forged = new_event("$ProjectionUpdated", data, metadata=b'{"$c": 999999, "$p": 0}')
    server.write("$projections-$by_category", [forged])
    server.reopen()
    server.write("people-1", new_events(1))
    assert server.links("$ce-people") == ["0@people-1", "1@people-1"]


OPERATIONS = st.lists(
    st.tuples(
        st.sampled_from(["write", "link", "soft", "hard", "metadata", "system", "forged"])
        | st.sampled_from(["write", "run", "restart", "reopen", "disable", "enable"]),
        st.integers(0, 3),
        st.integers(1, 3),
    ),
    max_size=25,
)


def perform(server, operation, stream, count):
    name = f"people-{stream}" if stream < 3 else "alone"
    if operation == "write":
        server.write(name, [new_event(f"type{number}") for number in range(count)])
    elif operation == "link":
        server.write("links-1", [link(f"{count}@{name}")])
    elif operation in ("soft", "hard"):
        server.ask(Command.DELETE_STREAM, delete(name, hard=operation == "hard"))
    elif operation == "metadata":
        server.write(f"$$people-{stream}", [new_event("$metadata", b'{"$maxCount":5}')])
    elif operation == "system":
        server.write("$mine", new_events(count))
    else:
        forged = new_event("$>", b"0@people-0", metadata=b'{"$v":"2:-1:1:3","$c":%d,"$p":1}' % (count * 10**6))
        server.write("$ce-people", [forged])


@given(OPERATIONS)
def test_random_restarts_lose_and_duplicate_no_link(operations):
    server = ProjectingServer()
    for operation, stream, count in operations:
        if operation == "run":
            server.run(count)
        elif operation == "reopen":
            server.reopen()
        elif operation == "restart":
            server.projections.restart()
        elif operation in ("disable", "enable"):
            getattr(server.projections, operation)(server.projections.states[stream])
        else:
            perform(server, operation, stream, count)
    for state in server.projections.states:
        server.projections.enable(state)
    server.run()
    seen = Counter(
        (record.stream, tag["$c"], tag["$p"])
        for record in server.written()
        if record.event.metadata and (tag := json.loads(record.event.metadata))["$p"] != 1
    )
    assert not seen or max(seen.values()) == 1
    events = [record for record in log_of(server) if not record.stream.startswith("$") and record.type != "$>"]
    for record in events:
        type_ = "$deleted" if record.type == "$streamDeleted" else record.type
        assert seen[f"$et-{type_}", record.commit, record.position] == 1
        assert seen["$ce-people", record.commit, record.position] == record.stream.startswith("people-")
        assert seen["$streams", record.commit, record.position] == (record.number == 0)
    for links in ("$ce-people", "$streams", "$et-type0"):
        positions = [tag["$c"] for tag in server.tags(links) if tag["$p"] != 1]
        assert positions == sorted(positions)


async def test_links_are_pushed_a_moment_after_the_answer(autojump_clock):
    async with open_node(port=None, projections=True) as node:
        raw = await connect_raw(node)
        await raw.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("$ce-people", links=True))
        started = trio.current_time()
        reply = await raw.ask(Command.WRITE_EVENTS, append("people-1", new_events(1)))
        assert reply.command == Command.WRITE_EVENTS_COMPLETED
        assert trio.current_time() == started
        pushed = await raw.receive()
        assert pushed.message.event.event.event_stream_id == "people-1"
        assert pushed.message.event.link.event_stream_id == "$ce-people"
        assert trio.current_time() == pytest.approx(started + DELAY)


def open_file(path, *, projections=True):
    return open_node(port=None, path=path, projections=projections, run_sync=run_inline)


async def test_projections_resume_when_a_file_is_reopened(tmp_path, autojump_clock):
    path = tmp_path / "node.db"
    for number in range(6):
        # Two runs without projections, then runs that end at different moments.
        async with open_file(path, projections=number > 1) as node:
            raw = await connect_raw(node)
            await raw.ask(Command.WRITE_EVENTS, append("people-1", new_events(2)))
            await trio.sleep(number % 3 * DELAY)
    async with open_file(path) as node:
        await trio.sleep(1)
        links = [record.event.data for record in node.store.records("$ce-people")]
        assert links == [b"%d@people-1" % number for number in range(12)]
        assert [record.event.data for record in node.store.records("$streams")] == [b"0@people-1"]


@pytest.mark.parametrize("graceful", [False, True])
@pytest.mark.parametrize("moment", [0, DELAY / 2, DELAY, 1.5 * DELAY, 1])
async def test_a_crash_loses_and_doubles_no_link(tmp_path, autojump_clock, moment, *, graceful):
    async with open_file(tmp_path / "node.db") as node:
        for number in range(5):
            raw = await connect_raw(node)
            await raw.ask(Command.WRITE_EVENTS, append(f"people-{number}", new_events(1)))
            await trio.sleep(moment)
            node.faults.restart(graceful=graceful)
        await trio.sleep(1)
        links = [record.event.data for record in node.store.records("$ce-people")]
        assert links == [b"0@people-%d" % number for number in range(5)]
        assert [record.event.data for record in node.store.records("$streams")] == links
