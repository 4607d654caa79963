"""Only statements that plainly leave their session unchanged let a connection be reused."""

import pytest

from trio_extreme.checkpoints.drivers.plain_statements import is_plain


@pytest.mark.parametrize(
    "sql",
    [
        'SELECT COUNT(*) AS "n" FROM "a" INNER JOIN "b" ON ("a"."id" = "b"."id") WHERE ("a"."n" IN (%s) AND x > 1)',
        'INSERT INTO "a" ("n") VALUES (%s) ON CONFLICT("n") DO UPDATE SET "n" = 1 RETURNING "a"."id"',
        "insert into public.a(n) values (1);",
        'SAVEPOINT "s1"',
    ],
)
def test_statements_on_rows_are_plain(sql):
    assert is_plain(sql)


@pytest.mark.parametrize(
    "sql",
    [
        "SET ROLE tenant",
        "SELECT 1; SET ROLE tenant",
        "SELECT pg_advisory_lock(1)",
        'SELECT app."use_tenant" (1)',
        "SELECT * INTO TEMP copy FROM a",
        "SELECT @tenant := 1",
        "SELECT 1 INTO @tenant",
        "UPDATE pg_settings SET setting = 'a' WHERE name = 'search_path'",
        b"SELECT 1",
    ],
)
def test_any_other_statement_may_change_the_session(sql):
    assert not is_plain(sql)
