"""The shell examples of the manual, run in their order."""

import re
import shlex
from pathlib import Path

import pytest
import trio

from tests.cli.shell import InThread
from trio_extreme import START, NakAction, NewEvent, PersistentSettings

ROOT = Path(__file__).parents[2]
BLOCK = re.compile(r"^```sh\n(.*?)^```$", re.DOTALL | re.MULTILINE)


def commands_of(page):
    """Yield the words of each line that runs a command on a server, with the words of the shell."""
    for line in "".join(BLOCK.findall((ROOT / page).read_text("utf-8"))).splitlines():
        lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        words = list(lexer)
        # The server of the test stands for all others, and a browser needs somebody at a terminal.
        if "trio-extreme" in words and not {"serve", "browse"} & set(words):
            yield words


def test_the_commands_of_the_page_work(admin, server, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    admin("append orders OrderPlaced")
    found = list(commands_of("docs/operations/command-line.md"))
    assert found
    for words in found:
        before, (_, *arguments) = words[: words.index("trio-extreme")], words[words.index("trio-extreme") :]
        stdin = f"{before[1]}\n" if before else ""
        if "--url" in arguments:
            arguments[arguments.index("--url") + 1] = server.admin_url
        for sign in {"<", ">"} & set(arguments):
            *arguments, _, file = arguments
            stdin = Path(file).read_text("utf-8") if sign == "<" else stdin
        if arguments[0] == "watch":
            with InThread(*arguments) as command:
                command.wait_for("caught up")
                result = command.interrupt()
        else:
            result = admin(*arguments, stdin=stdin)
        assert result.code == (130 if arguments[0] == "watch" else 0), (words, result.err)
        if ">" in words:
            Path(file).write_text(result.out, "utf-8")


def test_the_parked_events_of_a_group_are_listed_and_replayed(admin, server):
    commands = commands_of("docs/guides/persistent-subscriptions.md")
    listing, replay = (words[1:] for words in commands if "photos" in words)

    async def park(conn):
        await conn.append("photos", NewEvent("PhotoUploaded"))
        await conn.ensure_persistent("photos", "thumbnails", PersistentSettings(start_from=START))
        async with conn.subscribe_persistent("photos", "thumbnails") as events:
            await events.nak(await anext(events), action=NakAction.PARK, message="too large")
        await first_of(conn.subscribe("$persistentsubscription-photos::thumbnails-parked"))

    server.call(park)
    assert "too large" in admin(*listing).json()["reason"]
    assert admin(*replay).code == 0
    assert server.call(lambda conn: first_of(conn.subscribe_persistent("photos", "thumbnails"))).type == "PhotoUploaded"


@pytest.mark.parametrize("server_options", [{"projections": True}])
def test_a_category_is_enabled_and_read(admin, server):
    enable, read = (words[1:] for words in commands_of("docs/guides/subscriptions.md"))
    assert admin("projection", "disable", "$by_category").code == 0
    for stream in ("order-1", "orders-1", "order-2-a"):
        server.append(stream, NewEvent("OrderPlaced"))
    assert admin(*enable).code == 0
    server.call(lambda conn: first_of(conn.subscribe("$ce-order", start=1)))
    assert [line["stream"] for line in admin(*read).json_lines()] == ["order-1", "order-2-a"]


def test_the_id_of_a_malformed_event_is_shown(admin, server):
    (line,) = re.findall(r"`trio-extreme (read .+?)`", (ROOT / "docs/reference/aggregates.md").read_text("utf-8"))
    malformed = NewEvent("Deposited", b"fifty")
    server.append("account-ana", NewEvent("Opened"), malformed, NewEvent("Closed"))
    assert admin(line).json()["id"] == str(malformed.id)


async def first_of(subscription):
    with trio.fail_after(60):
        async with subscription as events:
            return await anext(events)
