"""A checkpoint is translated from the log that it belongs to, or refused by name. Every run names what still holds."""

import json

import pytest
import trio

from tests.support.checkpoint_texts import without_id
from tests.support.copying import events, scavenge
from tests.support.projecting import move, start
from trio_extreme import (
    ALL,
    ANY,
    CheckpointError,
    DeadLetter,
    Filter,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    SqliteCheckpoints,
    open_connection,
    open_copier,
)
from trio_extreme.copying import move_checkpoints
from trio_extreme.embedded import open_node

ONLY_LETTERS = Filter.by_type(regex="^[a-w]$")
"""It renumbers stream `s`, which begins with other events."""


class Shop:
    """A listener, and the servers to which it moves."""

    def __init__(self, nursery, stream):
        self.store = MemoryCheckpoints()
        self._nursery, self._stream = nursery, stream

    async def start_server(self):
        async def serve(task_status):
            async with open_node(port=None) as node, open_connection(node.settings, connect=node.connect) as conn:
                task_status.started(conn)
                await trio.sleep_forever()

        return await self._nursery.start(serve)

    async def copy(self, source, target=None):
        target = target or await self.start_server()
        async with open_copier(source, target, filter=ONLY_LETTERS, on_notice=lambda _: None) as copier:
            await copier.cut_over()
        return target

    async def translate(self, source, target):
        return (await move_checkpoints(source, target, self.store, ["totals"]))["totals"]

    async def move(self, source):
        target = await self.copy(source)
        await self.translate(source, target)
        return target

    async def listen(self, conn):
        got = []

        async def handle(event):
            got.append(event.type)

        with trio.move_on_after(1):
            await Listener(conn, self._stream, handle, checkpoints=self.store, name="totals").run()
        return "".join(kind for kind in got if len(kind) == 1 and kind != "x")

    async def refusal(self, source, target):
        stored = await self.store.load("totals")
        with pytest.raises(CheckpointError, match=r"checkpoint 'totals' .* is not translated") as raised:
            await self.translate(source, target)
        assert await self.store.load("totals") == stored
        return str(raised.value)

    def remove(self, name):
        del self.store._texts[name]

    async def use_format_1(self):
        marker = json.loads(await self.store.load("totals:moved"))
        await self.store.store("totals:moved", json.dumps({key: marker[key] for key in ("copy", "from", "to", "done")}))


@pytest.fixture(params=[ALL, pytest.param("s", marks=pytest.mark.slow)])
async def shop(request, nursery, autojump_clock):
    """The listener has handled "abc" on `shop.old`, and "de" wait there."""
    shop = Shop(nursery, request.param)
    shop.old = await shop.start_server()
    await shop.old.append("s", [*events(*"xx"), NewEvent("x", bytes(5000)), *events(*"abc")])
    assert await shop.listen(shop.old) == "abc"
    await shop.old.append("s", events(*"de"))
    return shop


async def test_after_abandoned_targets_the_checkpoint_of_the_source_is_translated(shop):
    for _ in range(3):
        target = await shop.move(shop.old)
    assert await shop.listen(target) == "de"


async def test_a_listener_that_went_on_with_an_abandoned_target_is_refused(shop):
    assert await shop.listen(await shop.move(shop.old)) == "de"
    second = await shop.copy(shop.old)
    assert "remove the checkpoint, so that the listener starts over" in await shop.refusal(shop.old, second)
    shop.remove("totals")
    assert await shop.listen(second) == "abcde"


@pytest.mark.slow
async def test_a_listener_that_was_put_back_on_the_source_needs_its_marker_removed(shop):
    on_source = await shop.store.load("totals")
    await shop.move(shop.old)
    await shop.store.store("totals", on_source)
    assert await shop.listen(shop.old) == "de"
    await shop.old.append("s", events("f"))
    second = await shop.copy(shop.old)
    assert "if it last ran on the source, remove the marker 'totals:moved'" in await shop.refusal(shop.old, second)
    shop.remove("totals:moved")
    await shop.translate(shop.old, second)
    assert await shop.listen(second) == "f"


@pytest.mark.slow
async def test_a_listener_that_was_put_back_is_named_when_the_same_copy_is_continued(shop, caplog):
    on_source = await shop.store.load("totals")
    target = await shop.move(shop.old)
    await shop.store.store("totals", on_source)
    if without_id(on_source).endswith(ALL):
        said = await shop.refusal(shop.old, target)
    else:
        # A number does not show which server it is from.
        await shop.translate(shop.old, target)
        said = caplog.text
    assert "if its listener last ran on the source, remove the marker 'totals:moved'" in said
    shop.remove("totals:moved")
    await shop.translate(shop.old, target)
    assert await shop.listen(target) == "de"


@pytest.mark.slow
@pytest.mark.parametrize("kept", ["all", "no record", "format 1"])
async def test_a_chain_of_moves(shop, kept):
    second = await shop.move(shop.old)
    assert await shop.listen(second) == "de"
    await second.append("s", events(*"xf"))
    if kept == "no record":
        await second.delete_stream("$copy-progress", expected=ANY)
        await scavenge(second)
    elif kept == "format 1":
        await shop.use_format_1()
    await shop.move(second)
    assert await shop.listen(await shop.move(second)) == "f"


@pytest.mark.slow
async def test_an_earlier_step_of_a_chain_is_not_repeated(shop):
    second = await shop.move(shop.old)
    third = await shop.move(second)
    assert "its marker is about other servers" in await shop.refusal(shop.old, second)
    assert await shop.listen(third) == "de"


@pytest.mark.slow
async def test_a_marker_of_format_1_cannot_tell_its_source(shop):
    on_source = await shop.store.load("totals")
    await shop.move(shop.old)
    await shop.use_format_1()
    second = await shop.copy(shop.old)
    said = await shop.refusal(shop.old, second)
    assert f"if {on_source} was its checkpoint on this source, store that value again, remove the marker" in said
    await shop.store.store("totals", on_source)
    shop.remove("totals:moved")
    await shop.translate(shop.old, second)
    assert await shop.listen(second) == "de"


@pytest.mark.slow
async def test_a_marker_of_format_1_needs_the_record_of_its_target(shop):
    second = await shop.move(shop.old)
    await shop.use_format_1()
    await second.delete_stream("$copy-progress", expected=ANY)
    third = await shop.copy(second)
    assert "if the checkpoint was translated for this source, only remove the marker" in await shop.refusal(
        second, third
    )
    shop.remove("totals:moved")
    await shop.translate(second, third)
    assert await shop.listen(third) == "de"


@pytest.mark.slow
async def test_a_checkpoint_is_not_translated_again_after_the_record_was_begun_again(shop):
    target = await shop.move(shop.old)
    await target.delete_stream("$copy-progress", expected=ANY)
    await shop.translate(shop.old, await shop.copy(shop.old, target))
    assert await shop.listen(target) == "de"


@pytest.mark.slow
@pytest.mark.parametrize("shop", [ALL], indirect=True)
@pytest.mark.parametrize("stores", [1, 2])
@pytest.mark.parametrize("then", ["same target", "other target", "further"])
async def test_a_second_translation_can_be_interrupted(shop, monkeypatch, stores, then):
    async def store_some(name, text):
        if len(stored) == stores:
            raise OSError("the disk is full")
        stored.append(await MemoryCheckpoints.store(shop.store, name, text))

    stored = []
    await shop.move(shop.old)
    # The second target must have other positions than the first.
    target = await shop.start_server()
    await target.append("$padding", NewEvent("x", bytes(900)))
    await shop.copy(shop.old, target)
    with monkeypatch.context() as patch:
        patch.setattr(shop.store, "store", store_some)
        with pytest.raises(OSError, match="the disk is full"):
            await shop.translate(shop.old, target)
    if then == "same target":
        await shop.translate(shop.old, target)
    else:
        target = await shop.move(target if then == "further" else shop.old)
    assert await shop.listen(target) == "de"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("marker", "words"),
    [
        ("{", "is damaged"),
        ("[]", "is damaged"),
        ('{"copy": "c"}', "is damaged"),
        ('{"format": 3}', "format 3; upgrade"),
    ],
)
@pytest.mark.parametrize("shop", [ALL], indirect=True)
async def test_a_marker_that_cannot_be_read_is_named(shop, marker, words):
    await shop.store.store("totals:moved", marker)
    with pytest.raises(CheckpointError, match=f"'totals:moved' .*{words}"):
        await shop.move(shop.old)


# --- emitted streams


@pytest.mark.slow
@pytest.mark.parametrize("projections", [True])
async def test_each_listener_that_cannot_move_is_named_and_the_others_are_translated(servers, caplog):
    await start(servers)
    store = MemoryCheckpoints()
    stored = {"sender": "3@invoices", "printer": "1@invoices", "counter": "3@$et-Invoice"}
    for name, text in stored.items():
        await store.store(name, text)
    await move(servers)
    for _ in range(2):
        caplog.clear()
        with pytest.raises(CheckpointError) as raised:
            await move_checkpoints(servers.old, servers.new, store, ["nobody", *stored])
        lines = str(raised.value).splitlines()
        assert [line.split("'")[1] for line in lines] == ["nobody", "sender", "printer"]
        assert "stream 'invoices'" in lines[1]
        assert "removing its checkpoint" in lines[1]
        assert json.loads(await store.load("counter:moved"))["done"]
        assert "can get the events of stream 'invoices' a second time" in caplog.text


# --- notices


@pytest.mark.slow
@pytest.mark.parametrize("projections", [True])
async def test_every_run_of_a_copy_names_what_still_holds(servers):
    await start(servers)
    await servers.old.append("gap", events(*"ab"))
    await servers.old.update_metadata("gap", truncate_before=1)
    await scavenge(servers.old)
    await servers.copy(keep_order=False)
    # This happens after the first run.
    await servers.old.update_metadata("order-1", truncate_before=1)
    for run in (servers.copy, servers.cut_over):
        servers.notices.clear()
        await run()
        for words in (
            "projection 'p' reads stream 'order-1'",
            "stream 'invoices' is left out",
            "the target has hidden placeholders",
            "has another order than the source's",
        ):
            assert sum(words in notice for notice in servers.notices) == 1, words


@pytest.mark.slow
@pytest.mark.parametrize("version", ["23.10"])
async def test_every_run_says_that_an_event_was_too_large(servers):
    await servers.old.append("s", [NewEvent("a"), NewEvent("large", bytes(1_100_000)), NewEvent("b")])
    await servers.copy(on_too_large=lambda _: None)
    servers.notices.clear()
    await servers.copy()
    assert servers.said("an earlier run has left out events that were too large")
    assert servers.said("stream 's' is renumbered")
    assert [one.stream for one in await servers.differences()] == ["s"]


async def test_a_listener_with_dead_letters_is_not_translated_until_they_are_gone(nursery, autojump_clock, tmp_path):
    async def fail(event, db):
        raise KeyError

    shop = Shop(nursery, "s")
    shop.store, source = SqliteCheckpoints(tmp_path / "totals.db"), await shop.start_server()
    await source.append("s", NewEvent("a"))
    listener = Listener(source, "s", fail, checkpoints=shop.store, name="totals", on_error=DeadLetter())
    with trio.move_on_after(1):
        await listener.run()
    target = await shop.copy(source)
    assert "its listener has dead letters (1)" in await shop.refusal(source, target)
    await listener.discard_dead_letters(await listener.dead_letters())
    assert without_id(await shop.translate(source, target)) == "0@s"
