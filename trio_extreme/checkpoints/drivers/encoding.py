"""Lets a store work in a PostgreSQL database without an encoding, which `initdb` creates if no locale is set.

With SQL_ASCII, psycopg returns text as bytes, and psycopg2 rejects all text that is not ASCII. Drivers call this module
at each login. Django and asyncpg ask for UTF-8 themselves.
"""

from typing import Any


def lacks_encoding(driver: Any) -> bool:
    """Return whether neither the database nor the user has given a connection of psycopg or psycopg2 an encoding."""
    return bool(driver.info.parameter_status("client_encoding") == "SQL_ASCII")


def choose_encoding(connection: Any, _record: object) -> None:
    """Listen to the event `connect` of a pool of SQLAlchemy."""
    driver = getattr(connection, "driver_connection", connection)
    if not lacks_encoding(driver):
        return
    if hasattr(driver, "set_client_encoding"):
        # psycopg2 would not notice the statement.
        driver.set_client_encoding("UTF8")
    else:
        connection.cursor().execute("SET client_encoding = 'UTF8'")
        connection.commit()
