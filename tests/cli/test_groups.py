"""`trio-extreme group` and `watch --group`."""

import json

from tests.cli.shell import InThread, run_on_terminal
from trio_extreme import START, NakAction, NewEvent, PersistentSettings


def test_a_group_is_created_changed_and_deleted(admin):
    assert admin("group create jobs billing").json() == {"stream": "jobs", "group": "billing", "result": "created"}
    admin("group create jobs billing").assert_fails(1, "Try: trio-extreme group ensure jobs billing")
    assert admin("group ensure jobs billing").json()["result"] == "existed"
    assert admin("group ensure jobs billing --update --max-retry-count 2").json()["result"] == "updated"
    result = admin("group update jobs billing --max-retry-count 3")
    assert result.json()["result"] == "updated"
    assert result.err == "group billing of stream jobs was updated\n"
    assert admin("group delete jobs billing --yes").json()["result"] == "deleted"
    result = admin("group delete jobs billing --yes")
    result.assert_fails(1, "Try: trio-extreme group create jobs billing, which creates it")
    assert admin("group ensure jobs billing").json()["result"] == "created"


def test_each_option_reaches_the_server(admin):
    words = [
        *("--start-from", "start", "--resolve-link-tos", "--message-timeout", "1.5", "--max-retry-count", "1"),
        *("--named-consumer-strategy", "pinned", "--subscriber-max-count", "2", "--checkpoint-after-time", "0"),
        *("--checkpoint-min-count", "3", "--checkpoint-max-count", "4", "--buffer-size", "60"),
        *("--read-batch-size", "50", "--live-buffer-size", "7", "--record-statistics"),
    ]
    assert admin("group create all-options group", *words).json()["result"] == "created"
    events = admin("read $persistentSubscriptionConfig --backwards --count 1 --raw").out
    entry = next(entry for entry in json.loads(events)["entries"] if entry["stream"] == "all-options")
    assert entry == {
        "stream": "all-options",
        "group": "group",
        "resolveLinkTos": True,
        "extraStatistics": True,
        "messageTimeout": 1500,
        "liveBufferSize": 7,
        "historyBufferSize": 60,
        "maxRetryCount": 1,
        "readBatchSize": 50,
        "minCheckPointCount": 3,
        "maxCheckPointCount": 4,
        "maxSubscriberCount": 2,
        "namedConsumerStrategy": "Pinned",
    }
    assert admin("group create all-options from-seven --start-from 7").code == 0


def test_deleting_needs_confirmation(admin):
    admin("group create jobs group")
    admin("group delete jobs group").assert_fails(2, "add --yes")
    for answer, code, message in (("n\n", 1, "nothing was changed"), ("y\n", 0, "was deleted")):
        result = run_on_terminal("group delete jobs group", typed=answer)
        assert "this removes its position in the stream and its list of parked events" in result.out
        assert (result.code, message in result.out) == (code, True)


# --- consuming


def test_each_event_is_printed_and_acked(admin, server):
    server.append("tasks", *[NewEvent.json("Asked", {"n": number}) for number in range(5)])
    assert admin("group create tasks group --start-from start").code == 0
    result = admin("watch tasks --group group --count 3 --in-flight 2")
    assert result.values("number", "retry_count", "data") == [(n, 0, {"n": n}) for n in range(3)]
    assert f"consuming tasks at {server.address} for group group; Ctrl-C ends" in result.err
    assert admin("watch tasks --group group --count 2 --format", "%n ").out == "3 4 "
    # `append` ignores the additional key.
    assert admin("append copied", stdin=result.out).code == 0


def test_a_consumer_waits_for_new_events(server, admin):
    admin("group create jobs group --start-from start")
    with InThread("watch jobs --group group --count 2 --ack") as command:
        command.wait_for("Ctrl-C ends")
        server.append("jobs", NewEvent("first"), NewEvent("second"))
        assert command.finish().values("type") == [("first",), ("second",)]


def test_options_that_select_events_do_not_work_with_a_group(admin):
    for option in ("--from start", "--exit-at-end", "--types A", "--filter-types A", "--filter-streams A"):
        admin(f"watch tasks --group group {option}").assert_fails(2, f"{option.split()[0]} does not work with --group")
    admin("watch tasks --group none").assert_fails(1, "Try: trio-extreme group create tasks none")


# --- parked events


def park(server, stream, *numbers):
    async def consume(conn):
        await conn.ensure_persistent(stream, "group", PersistentSettings(start_from=START))
        async with conn.subscribe_persistent(stream, "group") as events:
            for _ in range(max(numbers) + 1):
                if (event := await anext(events)).number in numbers:
                    await events.nak(event, action=NakAction.PARK, message="no good")
                else:
                    await events.ack(event)

    server.call(consume)


def test_parked_events_are_printed_with_the_reason(admin, server):
    server.append("bad", *[NewEvent.json("Asked", {"n": number}) for number in range(4)])
    park(server, "bad", 1, 3)
    result = admin("group parked bad group")
    lines = result.json_lines()
    assert result.values("stream", "number", "parked", "data") == [("bad", 1, 0, {"n": 1}), ("bad", 3, 1, {"n": 3})]
    assert {one["reason"] for one in lines} == {"Client explicitly NAK'ed message.\nno good"}
    assert all(one["added"].startswith("20") for one in lines)
    assert result.err == "2 parked; they are kept until group replay-parked\n"
    assert admin("group parked bad group --count 1 --format %n").out == "1"
    # Events that somebody else wrote there have no reason.
    server.append("$persistentsubscription-bad::odd-parked", NewEvent("odd", metadata=b"["), NewEvent("odd"))
    assert admin("group parked bad odd").values("parked", "reason", "added") == [(0, None, None), (1, None, None)]


def test_a_group_without_parked_events_prints_none(admin):
    admin("group create nowhere group")
    assert admin("group parked nowhere group") == (0, "", "nothing is parked\n")


# --- over HTTP


def test_groups_are_listed_shown_and_replayed(admin, server):
    server.append("jobs", *[NewEvent("Asked") for _ in range(4)])
    park(server, "jobs", 1, 3)
    assert admin("group ensure jobs other").code == 0
    listed = admin("group list jobs").values("stream", "group", "consumers")
    assert listed == [("jobs", "group", 0), ("jobs", "other", 0)]
    assert len(admin("group list").lines) >= 2
    found = admin("group info jobs group").json()
    assert (found["stream"], found["group"], found["status"], found["last_known"]) == ("jobs", "group", "Live", 3)
    assert (found["settings"]["start_from"], found["connections"], found["waiting"]) == (0, [], 0)
    assert admin("group info jobs other").json()["settings"]["start_from"] == 4
    # This version would ignore the number and replay all events.
    admin("group replay-parked jobs group --stop-at 1").assert_fails(1, "server")
    result = admin("group replay-parked jobs group")
    assert result.json() == {"stream": "jobs", "group": "group", "result": "replayed"}
    assert result.err == "group group of stream jobs sends its parked events again\n"
    assert admin("watch jobs --group group --count 2 --format", "%n ").out == "1 3 "
    assert admin("group parked jobs group").err == "nothing is parked\n"


def test_info_is_text_on_a_terminal(admin, server):
    server.append("seen", NewEvent("Asked"))
    assert admin("group ensure seen group --start-from start").code == 0
    result = run_on_terminal("group info seen group")
    assert result.code == 0
    assert "seen::group  Live  0 consumers, 0 in flight, no checkpoint, read up to 0" in result.out
    assert "1 waiting, 0 waiting for a retry" in result.out
    assert "message_timeout: 30.0" in result.out


def test_a_missing_group_is_reported_over_http(admin):
    assert "there are no groups" in admin("group list nowhere").err
    for command in ("info", "replay-parked"):
        admin("group", command, "nowhere", "group").assert_fails(1, "Try: trio-extreme group create nowhere group")


def test_parked_events_are_discarded_after_a_confirmation(cli, start_server, monkeypatch):
    server = start_server(version="26.2")
    monkeypatch.setenv("TRIO_EXTREME_URL", f"esdb://admin:changeit@127.0.0.1:{server.http_port}?tls=false")
    server.append("jobs", *[NewEvent("Asked") for _ in range(4)])
    park(server, "jobs", 1, 2, 3)
    cli("group truncate-parked jobs group").assert_fails(2, "add --yes")
    result = run_on_terminal("group truncate-parked jobs group", typed="n\n")
    assert (result.code, "all parked events will never be delivered" in result.out) == (1, True)
    assert run_on_terminal("group truncate-parked jobs group --stop-at 1", typed="y\n").code == 0
    assert cli("group parked jobs group --format %n").out == "23"
    result = cli("group truncate-parked jobs group --yes")
    assert result.json() == {"stream": "jobs", "group": "group", "result": "truncated"}
    assert cli("group parked jobs group").err == "nothing is parked\n"
    result = run_on_terminal("group truncate-parked jobs other")
    assert (result.code, "Try: trio-extreme group create jobs other" in result.out) == (1, True)


def test_an_old_server_cannot_discard_parked_events(admin):
    admin("group create jobs group")
    admin("group truncate-parked jobs group --yes").assert_fails(1, "26.1.1")
