"""The classification of the errors of databases."""

import sqlite3
from contextlib import closing

import psycopg
import pytest
import sqlalchemy

from trio_extreme.checkpoints.sql.errors import Cause, classify, classify_login


def in_framework(error):
    wrapped = sqlalchemy.exc.DBAPIError("SELECT", (), error)
    wrapped.__cause__ = error
    return wrapped


@pytest.mark.parametrize("wrap", [lambda error: error, in_framework])
@pytest.mark.parametrize(
    ("code", "cause"),
    [
        ("23505", Cause.STATEMENT),
        ("26000", Cause.STATEMENT),
        ("0A000", Cause.STATEMENT),
        ("40P01", Cause.OUTAGE),
        ("25006", Cause.OUTAGE),
        ("57P01", Cause.OUTAGE),
        ("55P03", Cause.CONTENTION),
        ("42804", Cause.STALE_PLAN),
        ("54000", Cause.OPERATIONAL),
    ],
)
def test_an_error_of_postgres_is_classified_by_its_code(code, cause, wrap):
    assert classify(wrap(psycopg.errors.lookup(code)()), "postgresql") is cause


def test_a_missing_prepared_statement_behind_a_pool_shows_a_shared_session():
    assert classify(psycopg.errors.lookup("26000")(), "postgresql", is_pooled=True) is Cause.SHARED_SESSION


def test_an_error_of_sqlite_is_classified_by_its_code_and_not_by_its_class(tmp_path):
    def cause_of(name, sql):
        with closing(sqlite3.connect(tmp_path / name, timeout=0)) as db, pytest.raises(sqlite3.Error) as caught:
            db.execute(sql)
        return classify(in_framework(caught.value), "sqlite")

    (tmp_path / "text").write_text("no database" * 100)
    assert cause_of("text", "SELECT * FROM missing") is Cause.PERMANENT
    assert cause_of("db", "SELECT * FROM missing") is Cause.STATEMENT
    with closing(sqlite3.connect(tmp_path / "db")) as other:
        other.execute("BEGIN IMMEDIATE")
        assert cause_of("db", "BEGIN IMMEDIATE") is Cause.OUTAGE


@pytest.mark.parametrize(
    ("number", "text", "at_login"),
    [
        (2026, "TLS/SSL error: unexpected eof while reading", Cause.OPERATIONAL),
        (2026, "TLS/SSL error: unable to get local issuer certificate", Cause.PERMANENT),
        (2003, "Can't connect to MySQL server on 'certificates'", Cause.OPERATIONAL),
        (5014, "Write error: Broken pipe (32)", Cause.OUTAGE),
    ],
)
def test_a_lost_connection_to_mysql_is_told_from_a_rejected_certificate(number, text, at_login):
    error = type("OperationalError", (Exception,), {"__module__": "MySQLdb"})(number, text)
    assert (classify(error, "mysql"), classify_login(error)) == (Cause.OUTAGE, at_login)
