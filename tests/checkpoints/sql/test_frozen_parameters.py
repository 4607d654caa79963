"""A `frozendict`, like any other mapping, works as parameters wherever a `dict` does."""

from collections import ChainMap
from types import MappingProxyType

import pytest
from psycopg.types.json import Jsonb

from tests.support.own_stores import in_shops, shop
from trio_extreme import InvalidArgument
from trio_extreme.checkpoints.sql import deferred
from trio_extreme.testing import open_scratch_db

__all__ = ["shop"]


@in_shops()
async def test_each_method_takes_any_mapping(shop):
    async def handle(event, db):
        row = kinds[event.number]({"note": str(event.number)})
        db.defer(insert, row)
        assert await shop.face.do(db.execute(insert, row)) == 1
        assert await shop.face.do(db.executemany(insert, [row, row])) == 2
        assert await shop.face.do(db.executemany(insert, iter([row]))) == 1
        found.extend(await shop.face.do(db.fetchall("SELECT count(*) FROM notes WHERE note = " + mark, row)))  # noqa: S608 - a placeholder

    mark = "%(note)s" if shop.is_postgres else ":note"
    insert = f"INSERT INTO notes VALUES ({mark})"  # noqa: S608 - a placeholder
    found, kinds = [], [frozendict, MappingProxyType, ChainMap]
    await shop.handle_all(len(kinds), handle)
    assert found == [(5,)] * len(kinds)


@pytest.mark.parametrize("dumps", [None, lambda value: str(value["tags"])], ids=["pickled", "deep copy"])
@in_shops(["trio"], ["postgres"])
async def test_defer_copies_and_measures_what_is_in_a_frozendict(shop, dumps, monkeypatch):
    tags = [1]
    async with open_scratch_db(shop.store()) as db:
        db.defer("INSERT INTO notes VALUES (%(a)s::text)", frozendict(a=Jsonb(frozendict(tags=tags), dumps)))
        tags.append(2)
        assert await db.fetchall("TABLE notes") == [("[1]" if dumps else '{"tags": [1]}',)]
        monkeypatch.setattr(deferred, "_MAX_SIZE", 10_000)
        db.defer(t"SELECT {Jsonb(frozendict(tags=tags, text='x' * 10_000), dumps)}")
        with pytest.raises(InvalidArgument, match="are waiting to be sent"):
            db.defer("SELECT 1")
