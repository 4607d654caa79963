"""A check says what it could not compare."""

import pytest

from tests.support.other_clients import connected
from trio_extreme import NewEvent, ServerError, find_differences, open_copier

pytestmark = [pytest.mark.usefixtures("autojump_clock"), pytest.mark.parametrize("version", ["4.1.1", "26.1"])]


async def test_a_group_with_an_unknown_strategy_is_named(version):
    notices = []
    async with connected(version) as old, connected(version) as new:
        async with open_copier(old, new) as copier:
            await copier.cut_over()
        for conn, retries in ((old, 1), (new, 2)):
            entry = {"stream": "a", "group": "g", "namedConsumerStrategy": "Plugin", "maxRetryCount": retries}
            await conn.append("$persistentSubscriptionConfig", NewEvent.json("PersistentConfig1", {"entries": [entry]}))
        assert await find_differences(old, new, on_notice=notices.append) == []
    assert ["'g'" in text and "is not compared" in text for text in notices] == [True]


async def test_a_server_that_does_not_list_its_projections_is_named(version, monkeypatch):
    async def fail(*_):
        raise ServerError("no list")

    notices = []
    monkeypatch.setattr("trio_extreme.admin.admin.Admin.projections", fail)
    async with connected(version) as old, connected(version) as new:
        await old.append("a", NewEvent("A"))
        async with open_copier(old, new) as copier:
            await copier.cut_over()
        assert await find_differences(old, new, on_notice=notices.append) == []
    assert [text.rpartition("run on the ")[2].partition(";")[0] for text in notices] == [
        "source: no list",
        "target: no list",
    ]
