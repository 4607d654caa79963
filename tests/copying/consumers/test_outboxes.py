"""A copy rejects the options with which an outbox would miss or repeat events. With all others, it continues."""

import pytest

from tests.support.outbox_mail import Mail, order, settle
from trio_extreme import ALL, ANY, CheckpointError, CopyStopped, Filter, NewEvent, Outbox, open_connection, open_copier
from trio_extreme.embedded import open_node


@pytest.fixture(params=["4.1.1", "26.1"])
async def servers(request, autojump_clock):
    async with (
        open_node(port=None, version=request.param) as old,
        open_node(port=None, version="26.1") as new,
        open_connection(old.settings, connect=old.connect) as source,
        open_connection(new.settings, connect=new.connect) as target,
    ):
        yield source, target


async def send_two_and_leave_one(conn, stream=ALL):
    await settle(Outbox(conn, "email", Mail(), stream=stream))
    await order(conn, 1)
    await order(conn, 2, type="Paid")
    await settle(Outbox(conn, "email", Mail(), stream=stream))
    await order(conn, 3)


async def copy(servers, **options):
    async with open_copier(*servers, **options) as copier:
        await copier.cut_over()


async def sent_on(conn, stream=ALL):
    await settle(Outbox(conn, "email", mail := Mail(), stream=stream))
    return mail.sent


def without_paid(event):
    return None if event.type == "Paid" else event


@pytest.mark.parametrize(
    ("options", "text", "remedy"),
    [
        ({"keep_order": False}, "without --unordered", {}),
        (
            {"filter": Filter.by_stream("order-")},
            "add 'outbox-email'",
            {"filter": Filter.by_stream("order-", "outbox-")},
        ),
        ({"filter": Filter.by_type("P")}, "keep the type", {"filter": Filter.by_type("P", "$outbox-opened")}),
        ({"change": without_paid}, "order-1/1, is left out", {"change": lambda event: event}),
    ],
    ids=["unordered", "streams", "types", "map"],
)
async def test_an_option_that_would_break_an_outbox_is_rejected(servers, options, text, remedy):
    source, target = servers
    await send_two_and_leave_one(source)
    with pytest.raises(CopyStopped, match=f"outbox 'email' would miss or repeat .*{text}"):
        await copy(servers, **options)
    assert await target.last_number("order-1") is None
    await copy(servers, **remedy)
    assert await sent_on(target) == [3]


async def test_renumbering_needs_the_last_handled_event(servers):
    source, target = servers
    await send_two_and_leave_one(source, "order-1")
    await source.update_metadata("order-1", truncate_before=2)
    with pytest.raises(CopyStopped, match="let it handle another event"):
        await copy(servers, renumber=True)
    assert await sent_on(source, "order-1") == [3]
    await order(source, 4)
    await copy(servers, renumber=True)
    assert await sent_on(target, "order-1") == [4]


async def test_an_outbox_of_emitted_events_needs_them_copied(servers):
    source, target = servers
    await settle(Outbox(source, "email", Mail()))
    await source.append("totals", NewEvent.json("Total", 1, metadata={"$v": "7:-1:1:4", "$c": 1, "$p": 1}))
    assert await sent_on(source) == [1]
    with pytest.raises(CopyStopped, match="pass --emitted"):
        await copy(servers)
    await copy(servers, emitted=True)
    assert await sent_on(target) == []


@pytest.mark.parametrize("options", [{"keep_order": False}, {"filter": Filter.by_stream("customer-")}], ids=str)
async def test_an_outbox_of_one_stream_needs_no_other_order_or_stream(servers, options):
    source, target = servers
    await send_two_and_leave_one(source, "order-1")
    await copy(servers, **options)
    assert await sent_on(target, "order-1") == ([] if "filter" in options else [3])


async def test_a_deletion_that_was_handled_is_not_handled_again(servers):
    async def note(event):
        types.append(event.type)

    source, target = servers
    types = []
    await settle(Outbox(source, "email", note))
    await order(source, 1)
    await source.delete_stream("order-1", expected=ANY, hard=True)
    await settle(Outbox(source, "email", note))
    await copy(servers)
    await settle(Outbox(target, "email", note))
    assert types == ["Placed", "$streamDeleted"]


async def test_a_retired_outbox_stops_no_copy(servers):
    source, _ = servers
    await send_two_and_leave_one(source)
    await source.delete_stream("outbox-email", expected=ANY)
    await copy(servers, keep_order=False)


async def test_an_outbox_stops_if_a_running_copy_has_left_out_its_last_event(servers):
    source, target = servers
    await settle(Outbox(source, "email", Mail()))
    async with open_copier(source, target, change=without_paid) as copier:
        await order(source, 1)
        await order(source, 2, type="Paid")
        assert await sent_on(source) == [1, 2]
        await copier.cut_over()
    with pytest.raises(CheckpointError, match="has other events in that stream"):
        await sent_on(target)
