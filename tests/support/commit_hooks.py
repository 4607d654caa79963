"""Handlers that register functions to run after the commit, in SQLAlchemy and in Django."""

from functools import partial

import sqlalchemy

from tests.support.drivers import DRIVERS, inserting


def after_commit(driver, db, function):
    if driver is DRIVERS["django"]:
        db.on_commit(function)
    else:
        sqlalchemy.event.listen(getattr(db, "sync_session", db), "after_commit", lambda _: function())


def publishing(driver, errors, sent):
    """Return a handler with two hooks for each even event. The first hook raises the error for the event's number."""

    def publish(number):
        if number in errors:
            raise errors[number]("the card 4111")

    async def handle(event, db):
        await inserting(driver)(event, db)
        if event.number % 2 == 0:
            after_commit(driver, db, partial(publish, event.number))
            after_commit(driver, db, partial(sent.append, event.number))

    return handle
