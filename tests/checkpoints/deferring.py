"""Helpers for the tests of deferred statements."""

import re

import psycopg

from tests.support.bridge_apis import until
from trio_extreme import DeadLetter, Park, Retry, Skip, Stop

POLICIES = {
    "dead letter": DeadLetter(),
    "retry": Retry(),
    "skip": Skip(),
    "park": Park("parked"),
    "stop": Stop(),
}


class OwnCursor(psycopg.Cursor):
    """With a program's own class of cursors, long queues need cursors too."""


def origins(caplog, word=""):
    """Return the function and the source line of each frame, for each message that has an origin and this word."""
    texts = [text.partition("was deferred at")[2].partition("\n\n")[0] for text in caplog.messages if word in text]
    return [re.findall(r'  File ".*", line \d+, in (\S+)\n    (.*)', text) for text in texts if text]


async def log_failure(shop, caplog, handle, events=1, on_error=POLICIES["skip"], **options):
    shop.append(events)
    async with shop.running(shop.handlers(handle), on_error=on_error, **options):
        await until(shop.face, lambda: origins(caplog))
    return origins(caplog)[0]
