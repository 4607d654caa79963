"""After a rejection and its remedy, a repeated translation is correct, or rejected, or says what it assumes."""

import pytest
import trio

from tests.support.checkpoint_texts import without_id
from tests.support.copying import events
from trio_extreme import ALL, CheckpointError, DeadLetter, Filter, Listener, NewEvent, SqliteCheckpoints, open_copier
from trio_extreme.copying import move_checkpoints

pytestmark = pytest.mark.slow

WITHOUT_X = {"filter": Filter.by_type(regex="[^x]")}


class Model:
    """A listener that collects the letters which it handles."""

    def __init__(self, servers, stream, file):
        self.servers = servers
        self.stream = stream
        self.store = SqliteCheckpoints(file)
        self.letters = ""

    def listener(self, conn, fails=None):
        async def handle(event, db):
            if event.type == fails:
                raise KeyError
            if event.type in "abcdefgh":
                self.letters += event.type

        return Listener(conn, self.stream, handle, checkpoints=self.store, name="totals", on_error=DeadLetter())

    async def listen(self, conn, fails=None):
        with trio.move_on_after(3):
            await self.listener(conn, fails).run()
        return self.letters

    async def rebuild(self, conn):
        async def clear(db):
            self.letters = ""

        await self.listener(conn).rebuild(clear)

    async def translate(self):
        await move_checkpoints(self.servers.old, self.servers.new, self.store, ["totals"])

    async def assert_rejected(self, words):
        with pytest.raises(CheckpointError, match=f"{words}.*do not translate this listener again"):
            await self.translate()

    async def decide(self, side):
        """Follow the remedy for a checkpoint that may belong to either server."""
        await self.assert_rejected("may belong to either server")
        if side == "old":
            await self.store_text("totals:moved", "")
            await self.translate()

    async def remove_id(self):
        """Leave the checkpoint as release 0.14 stores it. With an id, it shows which server it belongs to."""
        await self.store_text("totals", without_id(await self.store.load("totals")))

    async def store_text(self, name, text):
        async with self.store.hold(name):
            await self.store.store(name, text)


@pytest.fixture(params=[ALL, "s"])
async def model(request, servers, tmp_path):
    """A listener that was rejected because of a dead letter. The target has other numbers and positions."""
    model = Model(servers, request.param, tmp_path / "totals.db")
    await servers.old.append("s", [NewEvent("x", bytes(9000)), *events(*"xabc")])
    await model.listen(servers.old, fails="c")
    await servers.cut_over(**WITHOUT_X)
    await model.assert_rejected("dead letters")
    return model


@pytest.mark.parametrize(("model", "later"), [(ALL, ""), (ALL, "defg"), ("s", "defg")], indirect=["model"])
async def test_a_listener_that_was_rebuilt_on_the_target_keeps_its_checkpoint(servers, model, later):
    await servers.new.append("s", events(*later))
    await model.rebuild(servers.new)
    await model.listen(servers.new)
    for _ in range(2):
        await model.assert_rejected("has started over")
    assert await model.listen(servers.new) == "abc" + later


@pytest.mark.parametrize("model", ["s"], indirect=True)
@pytest.mark.parametrize("side", ["old", "new"])
async def test_a_lower_number_can_come_from_a_rebuild_on_either_server(servers, model, side):
    await model.rebuild(getattr(servers, side))
    if side == "old":
        # This rebuild was stopped after the first letter.
        model.letters = "a"
        await model.store_text("totals", "2@s")
    else:
        await model.listen(servers.new)
        await model.assert_rejected("it needs no translation")
        await model.remove_id()
    await model.decide(side)
    assert await model.listen(servers.new) == "abc"


async def test_a_listener_that_was_only_reset_is_accepted(servers, model):
    await model.rebuild(servers.new)
    await model.translate()
    assert await model.listen(servers.new) == "abc"


@pytest.mark.parametrize("is_rebuilt", [False, True])
async def test_a_listener_that_has_advanced_on_the_source_is_translated(servers, model, is_rebuilt):
    await servers.old.append("s", events("d"))
    if is_rebuilt:
        await model.rebuild(servers.old)
    await model.listen(servers.old)
    await servers.cut_over(**WITHOUT_X)
    for _ in range(2):
        await model.translate()
    await servers.new.append("s", events("e"))
    assert await model.listen(servers.new) == "abcde"


@pytest.mark.parametrize("model", ["s"], indirect=True)
@pytest.mark.parametrize("side", ["old", "new"])
async def test_a_number_that_both_servers_have_needs_a_decision(servers, model, side):
    await servers.old.append("s", events(*"def"))
    await servers.cut_over(**WITHOUT_X)
    conn = getattr(servers, side)
    await model.rebuild(conn)
    await model.listen(conn)
    await model.remove_id()
    await servers.new.append("s", events(*"gh"))
    await model.decide(side)
    assert await model.listen(servers.new) == "abcdefgh"


@pytest.mark.parametrize("model", [ALL], indirect=True)
@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
async def test_the_end_of_the_log_of_the_target_is_recognised(servers, model):
    await servers.new.append("s", [NewEvent("d", bytes(50_000)), NewEvent("e")])
    await model.rebuild(servers.new)
    await model.store_text("totals", f"{await servers.new.head()}@$all")
    if servers.new_node.connection_string.startswith("esdb"):
        await servers.new.append("s", events("f"))
    await model.assert_rejected("has started over")


async def test_a_rejection_does_not_hinder_the_next_migration(servers, model, third):
    await model.rebuild(servers.new)
    await model.listen(servers.new)
    await servers.new.append("s", events(*"def"))
    async with open_copier(servers.new, third, filter=Filter.by_type(regex="[^a]"), on_notice=servers.note) as copier:
        await copier.cut_over()
    await move_checkpoints(servers.new, third, model.store, ["totals"])
    assert await model.listen(third) == "abcdef"


@pytest.mark.parametrize(
    ("text", "words"),
    [("C:1/P:@$all", "is damaged"), ("format 3, 2 partitions by key stream: C:0/P:0@$all", "partition 1 is missing")],
)
async def test_other_rejections_are_remembered_too(servers, tmp_path, text, words):
    model = Model(servers, ALL, tmp_path / "totals.db")
    await servers.old.append("s", [NewEvent("x", bytes(9000)), *events(*"abc")])
    await servers.cut_over(**WITHOUT_X)
    await model.store_text("totals", text)
    await model.assert_rejected(words)
    await model.store_text("totals", "C:0/P:0+@$all")
    await model.listen(servers.new)
    await model.assert_rejected("has started over")
    assert await model.listen(servers.new) == "abc"
