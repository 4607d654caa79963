"""The actions of `trio-extreme listeners` that change the checkpoint of a listener: remove, rename, move and rewind."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime

from trio_extreme.checkpoints.base import Checkpoints
from trio_extreme.checkpoints.sql.postgres.session import PostgresSession
from trio_extreme.checkpoints.sql.store import OBSERVER, open_session
from trio_extreme.cli.listener_versions import Request, find_listener
from trio_extreme.cli.shared.database import Database
from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.cli.shared.input import confirm
from trio_extreme.cli.shared.output import counted, notice, quote, report_change, write_result
from trio_extreme.cli.shared.schemas import in_schema
from trio_extreme.cli.shared.target import Target, connect
from trio_extreme.copying.consumers.rewinding import Rewind, apply_rewind, load_partitions, plan_rewind, time_of
from trio_extreme.errors import CheckpointError
from trio_extreme.listeners.service.overview import STALE_AFTER
from trio_extreme.listeners.service.removing import find_replicas, remove_listener
from trio_extreme.listeners.service.renaming import NameTaken, transfer_listener
from trio_extreme.listeners.service.stopped import ListenerRunning
from trio_extreme.model.advice import REPEATS_SIDE_EFFECTS
from trio_extreme.model.events import Event
from trio_extreme.net.waits import waiting_for


async def remove(database: Database, request: Request) -> None:
    name = request.name
    _, entries = await find_listener(database, request)
    if not request.yes:
        notice(f"A listener with the name {name} will start again from the beginning. Its read model stays.")
        notice(f"{REPEATS_SIDE_EFFECTS}.")
        await _name_replicas(database, name)
        await confirm(f"Remove its checkpoints and {counted(len(entries), 'dead letter')}?")
    with _changing(database.store, name):
        count = await remove_listener(database.store, name)
    await _report(name, "removed", count, f"listener {name} was removed, with {counted(count, 'dead letter')}")


async def rename(database: Database, request: Request) -> None:
    (new_name,) = request.arguments
    await find_listener(database, request)
    await _transfer(database, request, database, new_name, f"to {new_name}")


async def move(database: Database, request: Request) -> None:
    (schema,) = request.arguments
    await find_listener(database, request)
    with waiting_for(f"the schemas of {database.store}"):
        async with open_session(database.store, OBSERVER) as session:
            assert isinstance(session, PostgresSession)
            if session.table_schema == schema:
                raise CommandFailed(f"listener {request.name!r} is already in the schema {schema!r}")
            # A store would create the schema, but this may be a typo.
            if not await session.query("SELECT 1 FROM pg_namespace WHERE nspname = %s", schema):
                problem = f"this database has no schema {schema!r}; nothing was changed"
                raise CommandFailed(problem, "the same command after you have created the schema")
    await _transfer(database, request, in_schema(database, schema), request.name, f"to the schema {schema}")


async def _transfer(database: Database, request: Request, to_database: Database, to_name: str, where_to: str) -> None:
    name = request.name
    result = "renamed" if request.action == "rename" else "moved"
    if not request.yes:
        await _name_replicas(database, name)
        await confirm(f"{request.action.capitalize()} listener {name} {where_to}?")
    try:
        with _changing(database.store, name):
            count = await transfer_listener(database.store, name, to_database.store, to_name)
    except NameTaken as error:
        removal = f"trio-extreme listeners {to_database.flag} remove -- {quote(to_name)}"
        raise CommandFailed(f"{error}; nothing was changed", f"{removal}, if that one is no longer needed") from None
    sentence = f"listener {name} was {result} {where_to}, with {counted(count, 'dead letter')}"
    await _report(name, result, count, sentence)


async def rewind(store: Database | Checkpoints, request: Request, target: Target, time: datetime) -> None:
    name = request.name
    if isinstance(store, Database):
        await find_listener(store, request)
        store = store.store
    with waiting_for(f"checkpoint {name!r} of {store}"):
        texts = await load_partitions(store, name)
    if not texts:
        raise CommandFailed(f"listener {name!r} has no checkpoint in {store}")
    plan = await _plan(target, texts, time, f"listener {name!r}")
    if plan.new == plan.old:
        await _report(name, "unchanged", 0, f"listener {name} has handled no lost event, and was not changed")
        return
    _show_boundary(plan)
    if not request.yes:
        await confirm(f"Rewind listener {name}, and remove the dead letters of lost events?")
    with _changing(store, name):
        count = await apply_rewind(store, name, plan)
    sentence = f"listener {name} was rewound to {plan.boundary.checkpoint}; {counted(count, 'dead letter')} removed"
    await _report(name, "rewound", count, sentence)


async def print_rewound(text: str, target: Target, time: datetime) -> None:
    """Print what replaces a checkpoint, for a store that the command cannot open."""
    plan = await _plan(target, {0: text}, time, "the checkpoint")
    if plan.new != plan.old:
        _show_boundary(plan)
    await write_result({"given": text, "checkpoint": plan.new[0]}, plan.new[0])


async def _plan(target: Target, texts: dict[int, str], time: datetime, where: str) -> Rewind:
    async with connect(target) as conn:
        try:
            with waiting_for(f"the events since {time.isoformat()}"):
                return await plan_rewind(conn, texts, time, where)
        except CheckpointError as error:
            # It has its remedy. The general advice would be to repeat the command.
            raise CommandFailed(str(error)) from None


def _show_boundary(plan: Rewind) -> None:
    boundary = plan.boundary

    def describe(event: Event | None) -> str:
        if event is None:
            return "none"
        return f"{event.stream}/{event.number}, written {time_of(event, boundary.stream):%Y-%m-%dT%H:%M:%SZ}"

    notice(f"last event before the restore: {describe(boundary.last_old)}")
    notice(f"first event after the restore: {describe(boundary.first_new)}")


async def _name_replicas(database: Database, name: str) -> None:
    with waiting_for(f"the tables of {database.store}"):
        replicas = await find_replicas(database.store, name)
    if replicas:
        notice(
            f"This listener is in the last status of {counted(len(replicas), 'replica')}: {', '.join(replicas)}. "
            "A replica that is only cut off from the database will handle all events again."
        )


@contextmanager
def _changing(store: Checkpoints, name: str) -> Iterator[None]:
    """Report a long wait of the block, and add the remedy to `ListenerRunning`."""
    try:
        with waiting_for(f"{store}, or the current transactions of listener {name!r}"):
            yield
    except ListenerRunning as error:
        hint = f"the same command after all its replicas have stopped; one that was killed counts for {STALE_AFTER:g} s"
        raise CommandFailed(f"{error}; nothing was changed", hint) from None


async def _report(name: str, result: str, entries: int, sentence: str) -> None:
    await report_change({"listener": name, "result": result, "entries": entries}, sentence)
