"""SQLAlchemy models and sessions that work with both the blocking and the async drivers."""

from contextvars import ContextVar

import sqlalchemy
from sqlalchemy import orm, text

from tests.support.bridge_apis import AIO, BLOCKING
from tests.support.drivers import Alchemy

INSERT = text("INSERT INTO seen VALUES (:number)")
SQLITE = Alchemy(BLOCKING, "pysqlite")

offset = ContextVar("offset", default=0)


class Base(orm.DeclarativeBase):
    pass


class Seen(Base):
    __tablename__ = "seen"
    number: orm.Mapped[int] = orm.mapped_column(primary_key=True, default=lambda: offset.get())  # noqa: PLW0108


class Order(Base):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    lines: orm.Mapped[list[Line]] = orm.relationship()


class Line(Base):
    __tablename__ = "lines"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    order_id: orm.Mapped[int] = orm.mapped_column(sqlalchemy.ForeignKey("orders.id"))


def plain(driver, handle):
    """Return a handler that calls a function with the event's number and a plain `Session`."""

    async def call(event, db):
        if driver.face is AIO:
            return await db.run_sync(lambda session: handle(event.number, session))
        return handle(event.number, db)

    return call


def sessions_of(driver, engine, kind=orm.Session, **options):
    if driver.face is BLOCKING:
        return orm.sessionmaker(engine, class_=kind, **options)
    from sqlalchemy.ext.asyncio import async_sessionmaker  # noqa: PLC0415 - it needs greenlet

    return async_sessionmaker(engine, sync_session_class=kind, **options)
