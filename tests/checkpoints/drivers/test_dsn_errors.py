"""A connection string that is refused is told its mistake, and never shows its password."""

import traceback

import pytest
from sqlalchemy import make_url

from trio_extreme import InvalidArgument, PostgresCheckpoints

URL = "postgresql://shop:hunter@db/shop"
NOT_SHOWN = "the name of the unknown parameter is not shown"
GENERAL = "such as 'postgresql://"


@pytest.mark.parametrize(
    ("dsn", "advice"),
    [
        ("postgresql+asyncpg://shop:hunter@db/shop", "without SQLAlchemy's '+asyncpg': begin it with postgresql://"),
        ("postgres+psycopg2://shop:hunter@db/shop?sslmode=require", "without SQLAlchemy's '+psycopg2'"),
        (f"{URL}?pgbouncer=true", "correct or remove 'pgbouncer'"),
        (f"{URL}?sslmode=require&schema=public", "correct or remove 'schema'"),
        ("host=db database=shop password=hunter", "correct or remove 'database'"),
        ("database=shop host=db", "correct or remove 'database'"),
        (f'"{URL}"', "without quotes around it"),
        ("'host=db password=hunter'", "without quotes around it"),
        (None, "of type str, not NoneType"),
        (URL.encode(), "of type str, not bytes"),
        (make_url(URL), "of type str, not URL; call its render_as_string(hide_password=False)"),
        # In these, the unknown name is a part of the password, or all of it.
        ("host=db password=a hunter=b", NOT_SHOWN),
        ("postgresql://db/shop?password=a&hunter=b", NOT_SHOWN),
        ("postgresql://shop:12/a?hunter=b@db/shop", GENERAL),
        ("postgresql://shop:a@b?hunter=c@db/shop", GENERAL),
        ("postgresql://shop:a?hunter=b", GENERAL),
        ("hunter==", GENERAL),
    ],
)
def test_the_mistake_is_named(dsn, advice):
    with pytest.raises(InvalidArgument) as caught:
        PostgresCheckpoints(dsn)
    assert advice in str(caught.value)
    assert caught.value.__context__ is None
    assert "hunter" not in "".join(traceback.format_exception(caught.value))
