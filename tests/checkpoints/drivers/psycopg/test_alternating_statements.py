"""Deferred statements with the same SQL share a cursor of psycopg, even if other statements come between them."""

from decimal import Decimal

import psycopg
import pytest

from tests.checkpoints.deferring import OwnCursor
from tests.support.own_stores import in_shops, shop

__all__ = ["shop"]

in_postgres = in_shops(["trio"], ["postgres"])


each_cursor = pytest.mark.parametrize("cursor", [psycopg.Cursor, OwnCursor])


@each_cursor
@pytest.mark.parametrize("repeats", [1, 3])
@in_postgres
async def test_they_run_in_order_with_parameters_of_changing_types(shop, repeats, cursor):
    async def handle(event, db):
        await db.run(setattr, "cursor_factory", cursor)
        db.defer(shop.note, [""])
        for value in values:
            for _ in range(repeats):
                db.defer("UPDATE notes SET note = concat(note, %s::text)", [value])
            db.defer("UPDATE notes SET note = note || '%'")

    values = [1, "a", None, 2**40, Decimal("1.50"), 0.5] * 50
    await shop.handle_all(1, handle)
    assert shop.notes() == ["".join(str(value or "") * repeats + "%" for value in values)]


@each_cursor
@pytest.mark.parametrize("failing", [0, 1, 2, 700, 701, 702, 703, 999])
@in_postgres
async def test_the_error_names_the_one_that_has_failed(shop, failing, cursor):
    async def handle(event, db):
        await db.run(setattr, "cursor_factory", cursor)
        for index, sql in enumerate(statements):
            db.defer(sql, [int(index != failing)])

    statements = ["SELECT 1 / %s", *["INSERT INTO notes VALUES (2 / %s)"] * 2, "SELECT 3 / %s"] * 250
    with pytest.raises(psycopg.errors.DivisionByZero) as caught:
        await shop.run_to_end(1, handle)
    assert caught.value.__notes__ == [f"this deferred statement has failed: {statements[failing]}"]


@in_postgres
async def test_a_batch_needs_no_cursor_for_each_statement(shop):
    class Recorded(psycopg.Cursor):
        def execute(self, *args, **options):
            cursors.append(self)
            return super().execute(*args, **options)

    async def handle(event, db):
        if event.number == 0:
            await db.run(setattr, "cursor_factory", Recorded)
        db.defer(shop.note, ["note"])
        db.defer(shop.insert, [event.number])

    cursors = []
    await shop.handle_all(100, handle, batch=500)
    assert len(cursors) >= 200
    assert len(set(cursors)) < 10


@pytest.mark.parametrize("repeats", [3, 300])
@in_postgres
async def test_repeated_statements_without_parameters_do_not_shift_the_blame(shop, repeats):
    async def handle(event, db):
        for _ in range(repeats):
            db.defer("INSERT INTO notes VALUES ('same')")
        db.defer("SELECT 1 / 0")
        db.defer("SELECT 2")

    with pytest.raises(psycopg.errors.DivisionByZero) as caught:
        await shop.run_to_end(1, handle)
    assert caught.value.__notes__ == ["this deferred statement has failed: SELECT 1 / 0"]
