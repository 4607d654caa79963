"""The views tell what a stream has, and why an event is missing. in_chromium.py has the same as a user sees it."""

import time
from datetime import timedelta
from urllib.parse import quote, urlencode

import pytest
import trio

from tests.support.helpers import new_events
from tests.support.page_views import KATE, both_protocols, every_server, numbers, open_page, view
from trio_extreme import ANY, Acl, NewEvent, StreamMetadata

pytestmark = pytest.mark.usefixtures("autojump_clock")


async def write_and_remove(conn):
    for stream in ("whole", "soft", "hard", "again", "cut", "emptied", "capped"):
        await conn.append(stream, new_events(10))
    for stream in ("soft", "hard", "again"):
        await conn.delete_stream(stream, expected=ANY, hard=stream == "hard")
    await conn.append("again", new_events(2))
    await conn.update_metadata("cut", truncate_before=7)
    await conn.update_metadata("emptied", truncate_before=10)
    await conn.update_metadata("capped", max_count=4)
    await trio.sleep(1)


def since(answer):
    return urlencode({"until": answer["first"], "mark": answer["mark"]})


@every_server
async def test_a_size_counts_only_events_that_can_be_read(version, grpc):
    async with open_page(version, grpc=grpc, projections=False) as (_, conn, _, page):
        await write_and_remove(conn)
        for stream, count in {"whole": 10, "again": 2, "cut": 3, "emptied": 0, "capped": 4}.items():
            assert await view(page, f"size?name={stream}") == {"count": str(count), "isExact": True}, stream
        for stream in ("soft", "hard"):
            assert await view(page, f"size?name={stream}") == {"deleted": stream}


async def test_a_size_is_an_upper_bound_if_the_oldest_event_is_not_found_in_time():
    async with open_page("5.0.11", projections=False, now=lambda: 1_700_000_000 + trio.current_time()) as (
        node,
        conn,
        _,
        page,
    ):
        await conn.append("old", new_events(1000))
        await conn.update_metadata("old", max_age=timedelta(seconds=1))
        await trio.sleep(60)
        await conn.append("old", new_events(1))
        node.faults.delay(0.1)
        assert await view(page, "size?name=old") == {"count": "1001", "isExact": False}


@every_server
async def test_an_absence_has_a_reason(version, grpc):
    reasons = {
        "stream?name=never": "The stream 'never' does not exist.",
        "stream?name=$$never": "The stream '$$never' does not exist.",
        "stream?name=$ce-order": "$by_category",
        "stream?name=soft": "was soft-deleted. An append",
        "stream?name=hard": "was hard-deleted",
        "stream?name=emptied": "has no events left",
        "stream?name=cut&number=2": "Event #2 of the stream 'cut' was truncated",
        "stream?name=whole&number=10": "has no event #10 yet. Its last number is #9.",
        "event?name=never&number=0": "does not exist",
        "event?name=soft&number=0": "was soft-deleted",
        "event?name=hard&number=0": "was hard-deleted",
        "event?name=again&number=0": "was truncated or deleted",
        "event?name=whole&number=10": "has no event #10 yet",
    }
    async with open_page(version, grpc=grpc, projections=False) as (_, conn, _, page):
        await write_and_remove(conn)
        for target, reason in reasons.items():
            assert reason in (await view(page, target))["reason"], target
        for target in ("stream?name=whole", "stream?name=whole&type=other", "stream?name=cut&number=7"):
            assert "reason" not in await view(page, target)
        (tombstone,) = (await view(page, "log?system=1&type=$streamDeleted"))["events"]
        assert "hard-deleted" in (await view(page, f"event?name=hard&number={tombstone['number']}"))["reason"]


@both_protocols
async def test_a_dead_link_has_a_reason(grpc):
    reasons = {b"0@soft": "soft-deleted", b"0@hard": "hard-deleted", b"2@cut": "Event #2 of the stream 'cut'"}
    async with open_page(grpc=grpc, projections=False) as (_, conn, _, page):
        await write_and_remove(conn)
        await conn.append("links", [NewEvent("$>", target) for target in reasons])
        for number, reason in enumerate(reasons.values()):
            assert reason in (await view(page, f"event?name=links&number={number}"))["reason"]


@pytest.mark.parametrize("data", [b"nonsense", b"0@$all"])
async def test_an_invalid_link_is_shown(data):
    async with open_page("4.1.1", projections=False) as (_, conn, _, page):
        await conn.append("links", NewEvent("$>", data))
        shown = await view(page, "event?name=links&number=0")
        assert (shown["data"], "The link is invalid" in shown["reason"]) == (data.decode(), True)


@both_protocols
async def test_a_soft_delete_is_not_ruled_out_without_the_metadata(grpc):
    async with open_page(grpc=grpc, projections=False, **KATE) as (_, conn, _, page):
        await conn.set_metadata("a", StreamMetadata(acl=Acl(read_metadata="staff")))
        assert (await view(page, "stream?name=a"))["reason"].endswith("does not exist, or was soft-deleted.")
        assert (await view(page, "streams", status=502))["cause"] == "denial"


@both_protocols
@pytest.mark.parametrize("count", [0, 2, 3, 4])
@pytest.mark.parametrize("target", ["stream?name=a", "log?", "streams?", "rates?"])
async def test_the_events_of_another_log_are_stale_even_if_they_have_the_same_ids(grpc, count, target):
    events = new_events(4)
    async with open_page(grpc=grpc, projections=False) as (_, conn, _, page):
        await conn.append("a", events[:3])
        shown = since(await view(page, target))
        assert not (await view(page, f"{target}&{shown}"))["isStale"]
        await conn.append("a", events[3])
        assert not (await view(page, f"{target}&{shown}"))["isStale"]
    async with open_page(grpc=grpc, projections=False, now=lambda: time.time() + 10) as (_, conn, _, page):
        if count:
            await conn.append("a", events[:count])
        assert (await view(page, f"{target}&{shown}"))["isStale"]


@every_server
async def test_a_stream_tells_which_of_the_shown_events_are_left(version, grpc):
    async with open_page(version, grpc=grpc, projections=False) as (_, conn, _, page):
        await conn.append("a", new_events(10))
        target = f"stream?name=a&oldest=2&{since(await view(page, 'stream?name=a'))}"
        assert (await view(page, target))["oldest"] == "2"
        await conn.update_metadata("a", truncate_before=7)
        assert (await view(page, target))["oldest"] == "7"
        await conn.delete_stream("a", expected=ANY)
        assert (await view(page, target))["isStale"]


async def test_numbers_are_read_as_people_type_them():
    async with open_page(projections=False) as (_, conn, _, page):
        await conn.append("a", new_events(2600))
        for typed in ("2500", "2,500", "2.500", "2 500", "2\u202f500", "2'500", "#2500", " 2500 "):
            assert numbers(await view(page, f"stream?name=a&number={quote(typed)}"))[0] == 2500
        assert numbers(await view(page, "stream?name=a&number=0")) == [0]
        for typed in ("2.5", "25,00", "-1", "x", "1e3", "9" * 19, "9" * 5000):
            answer = await view(page, f"stream?name=a&number={quote(typed)}", status=400)
            assert answer["error"].startswith("number must be a whole number from 0, such as 2500, not '")


async def test_a_correlation_is_matched_by_its_value():
    spellings = {
        'Zürich "1"': [rb'{"$correlationId": "Z\u00fcrich \"1\""}', '{"$correlationId":"Zürich \\"1\\""}'.encode()],
        "a/b": [rb'{"\u0024correlationId": "a\/b"}', b'\xef\xbb\xbf{"$correlationId": "a/b"}'],
        str(2**63 - 1): [b'{"$correlationId": 9223372036854775807}'],
        "long": [b'{"text": "%s", "$correlationId": "long"}' % (b"x" * 70_000)],
    }
    others = [b'{"$correlationId": "longer"}', b'{"$correlationId": ["long"]}', b'["$correlationId", "long"', b"long"]
    async with open_page(projections=False) as (_, conn, _, page):
        for written in (*spellings.values(), others):
            await conn.append("a", [NewEvent("Done", metadata=metadata) for metadata in written])
        for correlation, written in spellings.items():
            found = (await view(page, f"log?correlation={quote(correlation)}"))["events"]
            assert [event["correlation"] for event in found] == [correlation] * len(written)


@pytest.mark.parametrize(
    ("event", "shown", "is_hex"),
    [
        (NewEvent("Protobuf", b"\x08\x01\x12\x03abc"), "08011203 616263", True),
        (NewEvent("Protobuf", b"\x20\x7f"), "207f", True),
        (NewEvent("Latin1", b"Z\xfc"), "5afc", True),
        (NewEvent("Text", "a\tü\r\n".encode()), "a\tü\r\n", False),
        (NewEvent("Json", b'"\x7f"', is_json=True), '"\x7f"', False),
        (NewEvent("Cut", b"a" + "ü".encode() * 40_000), "a" + "ü" * 32_767, False),
    ],
    ids=["protobuf", "delete", "latin-1", "text", "json", "cut"],
)
async def test_only_printable_bytes_are_shown_as_text(event, shown, is_hex):
    async with open_page(projections=False) as (_, conn, _, page):
        await conn.append("a", event)
        (listed,) = (await view(page, "stream?name=a"))["events"]
        assert (listed["data"], listed["isDataHex"]) == (shown, is_hex)


@every_server
async def test_a_stream_is_found_by_its_name_however_old_it_is(version, grpc, monkeypatch):
    monkeypatch.setattr("trio_extreme.browsing.views._STREAMS", 1)
    async with open_page(version, grpc=grpc, projections=False) as (_, conn, _, page):
        await write_and_remove(conn)
        for name in ("whole", "soft", "hard", "emptied", "$$cut", "never", "$all", "$idx-all", "$$"):
            await conn.append(f"not-{name}", new_events(1))
            found = [one["stream"] for one in (await view(page, f"streams?name={name}"))["streams"]]
            assert (name in found) == (name in ("whole", "soft", "hard", "emptied", "$$cut")), name


@every_server
async def test_an_event_is_found_by_its_id(version, grpc):
    async with open_page(version, grpc=grpc, projections=False) as (_, conn, _, page):
        *written, unwritten = new_events(4)
        await conn.append("a", written)
        assert (await view(page, f"find?id={written[1].id}"))["event"]["number"] == "1"
        answer = await view(page, f"find?id={unwritten.id}")
        assert (answer["event"], answer["next"]) == (None, None)
