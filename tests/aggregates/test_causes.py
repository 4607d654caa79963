"""A command counts once for its cause, says if it is a repeat, and carries the metadata of its chain."""

import json
from contextvars import ContextVar
from datetime import UTC, datetime
from uuid import UUID

import pytest

from tests.support.accounts import (
    ID,
    Account,
    Deposited,
    accounts_on,
    cause,
    changes_in,
    deposit,
    never,
    warnings_in,
    withdraw,
)
from tests.support.server import unique
from trio_extreme import InvalidArgument, NewEvent, OutcomeUnknown, WrongExpectedVersion
from trio_extreme.messages import Command
from trio_extreme.testing import recorded

one_version = pytest.mark.parametrize("version", ["4.1.1"])


async def metadata_in(conn, stream="a"):
    return [event.metadata and json.loads(event.metadata) async for event in conn.read_stream(unique(stream))]


@pytest.mark.server
async def test_a_cause_counts_once_however_it_is_delivered(conn, accounts):
    assert not (await accounts.decide(unique("a"), deposit(1), cause=cause(), purpose="fee")).is_repeat
    # A move can change the number, and each link has an id of its own.
    for again in (cause(), cause(number=9), cause(link=("$ce-order", 4))):
        result = await accounts_on(conn).decide(unique("a"), never, cause=again, purpose="fee")
        assert (result.is_repeat, result.events) == (True, (Deposited(1),))
    await accounts.decide(unique("a"), deposit(2), cause=cause(id=UUID(int=2)), purpose="fee")
    await accounts.decide(unique("a"), deposit(3), cause=cause(stream="order-2"), purpose="fee")
    assert await changes_in(conn) == [1, 2, 3]


@one_version
async def test_the_key_of_a_cause_is_the_same_in_every_release(conn):
    for purpose in ("", "fee"):
        await accounts_on(conn).decide("a", deposit(1), cause=cause(), purpose=purpose)
    assert [str(event.id)[:-12] async for event in conn.read_stream("a")] == [
        "89f872b9-cd68-8aed-8781-",
        "9193e3b8-ec55-88f1-8757-",
    ]


@one_version
@pytest.mark.server
async def test_each_purpose_counts_once_and_a_repeat_is_not_logged(conn, caplog):
    accounts = accounts_on(conn)
    for purpose in ("charge", "fee", "charge", "", ""):
        await accounts.decide(unique("a"), deposit(len(purpose)), cause=cause(), purpose=purpose)
    assert (await changes_in(conn), warnings_in(caplog)) == ([6, 3, 0], [])


@one_version
@pytest.mark.server
async def test_an_id_alone_decides_about_repeats(conn, caplog):
    accounts = accounts_on(conn)
    await accounts.decide(unique("a"), deposit(1), id=ID)
    assert (await accounts.decide(unique("a"), never, id=ID, cause=cause())).is_repeat
    for id_ in "xy":
        await accounts.decide(unique("a"), deposit(2), id=id_, cause=cause())
    assert [each and each["$causationId"] for each in await metadata_in(conn)] == [b"", str(ID), str(ID)]
    assert warnings_in(caplog) == []


@one_version
@pytest.mark.server
async def test_only_a_correlation_id_that_does_no_harm_is_passed_on(conn):
    passed = {b'"r7"': "r7", b"42": 42, b"true": True, b"1e999": "1e999", b"NaN": "NaN", b"%d" % 2**60: str(2**60)}
    cases = {b'{"user":1,"$correlationId":%s}' % text: value for text, value in passed.items()}
    useless = [b'{"$correlationId":%s}' % text for text in (b'{"a":1}', b"[1]", b"null", b'""', b'"\\ud800"')]
    cases |= dict.fromkeys([*useless, b"", b"{}", b"[1]", b'"text"', b"\xff", b"[" * 100_000], str(ID))
    for number, metadata in enumerate(cases):
        await accounts_on(conn).decide(unique("a"), deposit(1), cause=cause(metadata), id=str(number))
    assert await metadata_in(conn) == [{"$correlationId": each, "$causationId": str(ID)} for each in cases.values()]


@one_version
@pytest.mark.server
async def test_own_metadata_wins_then_the_functions_then_the_causes(conn):
    shared = ContextVar("shared", default=None)
    accounts = accounts_on(conn, metadata=shared.get)
    await accounts.decide(unique("a"), deposit(1))
    shared.set({"user": {"id": 1}, "via": "web", "$correlationId": None})
    await accounts.decide(
        unique("a"), deposit(1), cause=cause({"$correlationId": "c"}), purpose="fee", metadata={"via": "job"}
    )
    shared.set({"user": {"id": 1}, "$correlationId": "f"})
    await accounts.decide(unique("a"), deposit(1), cause=cause({"$correlationId": "c"}), id="1")
    await accounts.decide(unique("a"), deposit(1), metadata={"$correlationId": "o"})
    none, *stored = await metadata_in(conn)
    assert none == b""
    assert [list(each.items()) for each in stored] == [
        [("$correlationId", "c"), ("$causationId", str(ID)), ("user", {"id": 1}), ("via", "job")],
        [("$correlationId", "f"), ("$causationId", str(ID)), ("user", {"id": 1})],
        [("$correlationId", "o"), ("user", {"id": 1})],
    ]


@one_version
@pytest.mark.server
async def test_frozendicts_are_merged_like_dicts(conn):
    accounts = accounts_on(conn, metadata=lambda: frozendict(user="ana"))
    await accounts.decide(unique("a"), deposit(1), cause=cause(), purpose="fee", metadata=frozendict(via="job"))
    assert await metadata_in(conn) == [
        {"$correlationId": str(ID), "$causationId": str(ID), "user": "ana", "via": "job"}
    ]


@one_version
@pytest.mark.server
async def test_metadata_takes_ids_and_times_and_is_otherwise_stored_as_given(conn):
    at = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
    for metadata in ({"z": [ID, at], "$correlationId": None}, [1], {}):
        await accounts_on(conn).decide(unique("a"), deposit(1), metadata=metadata)
    first = b'{"z":["%s","2026-01-02T03:04:05+00:00"],"$correlationId":null}' % str(ID).encode()
    assert [event.metadata async for event in conn.read_stream(unique("a"))] == [first, b"[1]", b"{}"]
    assert NewEvent.json("A", {}, [ID], default=int).metadata == b"[1]"


@one_version
@pytest.mark.parametrize(
    ("shared", "arguments", "complaint"),
    [
        (None, {"cause": ID}, "cause must be an event"),
        (None, {"cause": recorded("$>", b"0@order-1")}, "is a link"),
        (None, {"purpose": "fee"}, "needs cause="),
        (None, {"purpose": "fee", "cause": cause(), "id": "x"}, "and no id="),
        (None, {"purpose": ""}, "needs cause="),
        (None, {"purpose": 1, "cause": cause()}, "purpose must be a string"),
        (None, {"cause": cause(), "purpose": "fee", "metadata": [1]}, "metadata must be a dict or None, not list"),
        (dict, {"metadata": "text"}, "metadata must be a dict or None, not str"),
        (list, {}, r"the result of metadata\(\) must be a dict"),
        (lambda: {"$correlationId": {}}, {}, "would stop the server's projection"),
        (lambda: {"$correlationId": frozendict()}, {}, "would stop the server's projection"),
        ({"user": 1}, {}, "metadata must be a function"),
    ],
)
@pytest.mark.server
async def test_a_mistake_is_refused_before_the_function_runs(conn, shared, arguments, complaint):
    with pytest.raises(InvalidArgument, match=complaint):
        await accounts_on(conn, metadata=shared).decide(unique("a"), never, **arguments)


async def test_another_command_with_a_used_id_is_a_repeat_but_a_lost_answer_is_none(node, conn, accounts):
    await accounts.decide("a", deposit(5000))
    node.faults.drop_reply(Command.WRITE_EVENTS, kill=True)
    stored = await accounts.decide("a", withdraw(30), id="request-17")
    dropped = await accounts.decide("a", withdraw(3000), id="request-17")
    assert (stored.is_repeat, dropped.is_repeat, dropped.events) == (False, True, stored.events)


@pytest.mark.parametrize("is_ours", [True, False])
async def test_events_that_are_found_after_a_lost_answer_are_a_repeat_only_if_another_call_wrote_them(
    conn, accounts, monkeypatch, is_ours
):
    append, attempts = conn.append, []

    async def lose_answer(stream, events, expected):
        attempts.append(events)
        if len(attempts) > 1:
            raise WrongExpectedVersion(stream, expected, 0)
        monkeypatch.setattr(conn, "append", append)
        await (append(stream, events) if is_ours else accounts_on(conn).decide(stream, deposit(1), id="x"))
        raise OutcomeUnknown("no answer")

    monkeypatch.setattr(conn, "append", lose_answer)
    result = await accounts.decide("a", deposit(1), id="x")
    assert (result.is_repeat, result.state, result.number) == (not is_ours, Account([1]), 0)


async def test_a_repeat_has_its_events_although_a_node_that_lags_answers_one_read(conn, accounts, monkeypatch):
    await accounts.decide("a", deposit(1, 2), id="x")
    read_stream = conn.read_stream

    def lag_once(stream, **options):
        if options.get("count") == 2 and not options.get("backwards"):
            monkeypatch.undo()
            options["count"] = 1
        return read_stream(stream, **options)

    monkeypatch.setattr(conn, "read_stream", lag_once)
    assert (await accounts.decide("a", never, id="x")).events == (Deposited(1), Deposited(2))
