"""The handlers of docs/guides/personal-data.md, and their tables."""

import re

from tests.support.pages import read_page
from trio_extreme import Handlers

ON_ALL, ON_CATEGORY, *_ = re.findall(r"```py(?:thon)?\n(.*?)```", read_page("personal-data"), re.DOTALL)
SETUP = """
    CREATE TABLE IF NOT EXISTS profiles (stream TEXT PRIMARY KEY, name TEXT);
    CREATE TABLE IF NOT EXISTS loans (stream TEXT PRIMARY KEY, profile TEXT)
"""


def handlers_of(code, mark, *, gets_loans=True):
    """Return the handlers of the page, and those of the other events, which follow its second step."""
    names = {"handlers": Handlers()}
    exec(code, names)  # noqa: S102 - our own guide
    handlers = names["handlers"]

    @handlers.on("Named")
    async def named(event, db):
        await db.execute("INSERT INTO profiles VALUES (%s, %s)".replace("%s", mark), [event.stream, event.json()])

    async def lent(event, db):
        await db.execute("DELETE FROM loans WHERE stream = %s".replace("%s", mark), [event.stream])
        await db.execute("INSERT INTO loans VALUES (%s, %s)".replace("%s", mark), [event.stream, event.json()])

    if gets_loans:
        handlers.on("Lent")(lent)
    return handlers
