"""`append` and `import` parse each object once, and parse the next batch while the server stores the last one."""

import json

import pytest
import trio
import trio.testing
from hypothesis import given, strategies as st

from trio_extreme import InvalidArgument
from trio_extreme.cli import append
from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.cli.shared.event_json import read_object
from trio_extreme.cli.shared.input import open_input

LINES = "".join(f'{{"type": "x", "data": {number}}}\n' for number in range(25))


@pytest.mark.parametrize(("memory", "passes"), [(None, 1), (4000, 2)], ids=["small", "large"])
def test_a_file_is_checked_first_and_parsed_again_only_if_it_is_large(cli, monkeypatch, memory, passes):
    if memory is not None:
        monkeypatch.setattr(append, "_KEPT_BYTES", memory)
    cli("append people --batch 10", stdin=LINES + "{}\n").assert_fails(1, "line 26", "nothing was appended")
    parsed = []
    parse_event = append.parse_event
    monkeypatch.setattr(append, "parse_event", lambda text, *rest: parsed.append(text) or parse_event(text, *rest))
    result = cli("append people --batch 10 --expected no-stream", stdin=LINES)
    assert [line["events"] for line in result.json_lines()] == [10, 10, 5]
    assert len(parsed) == 25 * passes
    assert [event["data"] for event in cli("read people").json_lines()] == list(range(25))


@pytest.fixture
def source(tmp_path):
    (path := tmp_path / "events").write_text(LINES, "utf-8")
    with open_input(str(path)) as opened:
        yield opened


async def test_one_batch_is_parsed_ahead(source):
    parsed = []
    progress = []

    async def handle(_batch):
        await trio.testing.wait_all_tasks_blocked()
        progress.append(len(parsed))

    await source.parse_in_batches(5, parsed.append, handle, "")
    assert progress == [10, 15, 20, 25, 25]


async def test_a_wrong_object_does_not_interrupt_the_batch_before_it(source):
    handled = []

    def parse(text):
        if (number := json.loads(text)["data"]) == 5:
            raise InvalidArgument("five")
        return number

    async def handle(batch):
        await trio.testing.wait_all_tasks_blocked()
        handled.extend(batch)

    with pytest.raises(CommandFailed, match="line 6 of the input: five"):
        await source.parse_in_batches(5, parse, handle, "")
    assert handled == [0, 1, 2, 3, 4]


async def test_the_error_of_a_batch_comes_before_that_of_a_later_object(source):
    def parse(text):
        if json.loads(text)["data"] == 5:
            raise InvalidArgument("five")

    async def handle(_batch):
        await trio.testing.wait_all_tasks_blocked()
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await source.parse_in_batches(5, parse, handle, "")


PIECES = [*'{}[],:"\\ \n\t\x0c\xa0\x01a1', '"a"', '"a":', '"\\u00e9\\"":', '"\\x":', '{"b": 1}', "null", ',"c":2']


@given(
    st.sampled_from(["", "{", '{"a":1', ' { "a" : [] ']), st.lists(st.sampled_from(PIECES), max_size=5), st.booleans()
)
def test_an_object_is_read_as_the_standard_library_reads_it(start, pieces, is_closed):
    text = start + "".join(pieces) + "}" * is_closed
    try:
        expected = json.loads(text)
    except ValueError:
        expected = None
    if isinstance(expected, dict):
        members, spellings = read_object(text)
        assert members == expected == {key: json.loads(value) for key, value in spellings.items()}
    else:
        with pytest.raises(InvalidArgument, match=r"^not "):
            read_object(text)
