"""A copy that release 0.1.0.post1 left half done is finished.

That copy had stored a checkpoint and placed its groups. In its next part it had written stream `cut`, recorded the gap
of `announced`, and not yet looked at `untouched`. All three have lost their beginning on the source.
"""

import gzip
import time
from pathlib import Path

import pytest

from tests.copying.conftest import Clock, Servers
from tests.support.copying import consume, events, log, read
from trio_extreme import ANY, CopyStopped, NewEvent, StreamDeleted, StreamMetadata, open_connection
from trio_extreme.embedded import open_node, run_inline

WRITTEN = 1798229557
"""Shortly after the files were made, so that `$maxAge` hides what it hid then."""


@pytest.fixture(params=["tcp", pytest.param("grpc", marks=pytest.mark.long)])
async def half_done(request, tmp_path, autojump_clock):
    for name in ("source", "target"):
        (tmp_path / name).write_bytes(gzip.decompress((Path(__file__).parent / f"format_1/{name}.db.gz").read_bytes()))
    began = time.time()
    options = {"port": None, "projections": True, "run_sync": run_inline, "now": lambda: WRITTEN + time.time() - began}
    async with (
        open_node(path=tmp_path / "source", **options) as old_node,
        open_node(path=tmp_path / "target", version="23.10", **options) as new_node,
        open_connection(old_node.settings, connect=old_node.connect) as old,
        open_connection(
            new_node.settings if request.param == "tcp" else new_node.connection_string, connect=new_node.connect
        ) as new,
    ):
        yield Servers(old, new, old_node, new_node, Clock())


@pytest.mark.slow
async def test_it_is_finished_and_can_be_copied_back(half_done):
    old, new = half_done.old, half_done.new
    assert await half_done.cut_over() == []
    for stream in ("whole", "cut", "announced", "untouched", "soft", "back", "tokens", "links", "order-1"):
        assert [event.id for event in await read(new, stream)] == [event.id for event in await read(old, stream)]
    with pytest.raises(StreamDeleted):
        await read(new, "hard")
    firsts = [(await half_done.numbers(stream))[0][0] for stream in ("cut", "announced", "untouched")]
    assert firsts == [0, 0, 4]
    assert half_done.said("stream 'cut' is renumbered")
    assert half_done.said("stream 'announced' is renumbered")
    parked = await read(new, "$persistentsubscription-$ce-order::mail-parked")
    assert [event.data for event in parked] == [b"0@order-2"]
    assert await half_done.differences() == []
    assert (await consume(new, "cut", "g", count=1))[0].type == "cut4"
    await new.append("cut", events("new"))
    await half_done.cut_over(back=True)
    assert [(event.number, event.type) for event in await read(old, "cut", start=9)] == [(9, "new")]


async def test_it_is_not_reversed_by_mistake(half_done):
    before = await log(half_done.old)
    with pytest.raises(CopyStopped, match="swap them back"):
        await half_done.copy(back=True)
    assert await log(half_done.old) == before


async def test_a_copy_that_ended_before_its_first_checkpoint_is_finished(servers):
    first, second = events("a"), events(*"bc")
    await servers.old.append("s", first)
    await servers.old.append("t", second)
    await servers.old.append("soft", events("a"))
    await servers.old.update_metadata("t", truncate_before=1)
    await servers.old.delete_stream("soft", expected=ANY)
    await servers.old.scavenge()
    await servers.new.set_metadata("$copy-progress", StreamMetadata(max_count=100))
    await servers.new.append("$copy-gaps-t", NewEvent.json("Gaps", [[1, 0]]))
    await servers.new.append("t", second[1:])
    await servers.copy()
    assert await servers.numbers("t") == [(0, "c")]
    assert await servers.differences() == []
