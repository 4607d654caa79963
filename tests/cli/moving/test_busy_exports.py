"""An export has what the server had when the export began, whatever happens while it waits for its pipe."""

from contextlib import contextmanager, suppress
from functools import partialmethod
from random import Random
from unittest.mock import patch

import pytest
import trio

from tests.cli.exporting import first_delivered, once_the_end_is_fixed, use
from tests.cli.shell import InThread, numbered, run
from tests.support.command_line import exported
from tests.support.copying import EAGER, read
from tests.support.moves import Move, settle, url_of
from tests.support.other_clients import create_as_other_clients
from trio_extreme import (
    ALL,
    ANY,
    END,
    START,
    Acl,
    Connection,
    Filter,
    NakAction,
    NewEvent,
    Position,
    StreamDeleted,
)
from trio_extreme.cli.shared.output import write

both_protocols = pytest.mark.parametrize("grpc", [False, True])


@pytest.fixture
def server_options():
    return {"version": "23.10"}


@contextmanager
def at_each_write(change):
    """Let an export read small pages, and call `change` whenever it would wait for its pipe."""

    async def change_then_write(data):
        await trio.to_thread.run_sync(change)
        await write(data)

    with (
        patch("trio_extreme.cli.export.write", change_then_write),
        patch.object(Connection, "read_all", partialmethod(Connection.read_all, page_size=10)),
    ):
        yield


# --- groups


def test_a_deploy_during_the_export_loses_no_group(cli, start_server):
    old = start_server(version="5.0")
    new = start_server(version="5.0")
    old.append("$stats-ballast", *[NewEvent("x", b"x" * 10_000) for _ in range(50)])
    old.append("mails", *numbered(3))
    old.call(lambda conn: conn.create_persistent("mails", "sender", EAGER.replace(start_from=2)))
    with InThread("export $all --url", f"{old.admin_url}&page_size=20") as command:
        # The export cannot reach the list of groups yet, because the ballast does not fit into the pipe.
        command.wait_for("\n", command.stdout)
        for name in ("first", "second"):
            old.call(lambda conn, name=name: conn.create_persistent("other", name))
        backup = command.finish().out
    assert cli("import --restore --url", new.admin_url, stdin=backup).code == 0
    assert cli("group list --url", new.admin_url).values("group") == [("sender",)]
    assert new.call(lambda conn: first_delivered(conn, "mails", "sender")).number == 2


@pytest.mark.parametrize("way", ["copy", "restore"])
def test_a_group_without_a_checkpoint_starts_where_it_was_created(cli, server, start_server, way):
    """Only the list of groups from that moment shows the place, and the server hides it after two more changes."""

    async def prepare(conn):
        await conn.append("mails", numbered(1))
        await create_as_other_clients(conn, "mails", "sender")
        await conn.append("mails", numbered(2))
        for name in ("first", "second"):
            await conn.create_persistent("other", name)
        await conn.append("mails", numbered(1))

    server.call(prepare)
    new = start_server()
    if way == "copy":
        result = cli("copy --cut-over", server.admin_url, new.admin_url)
    else:
        result = cli("import --restore --url", new.admin_url, stdin=cli("export $all --url", server.admin_url).out)
    assert result.code == 0
    assert new.call(lambda conn: first_delivered(conn, "mails", "sender")).number == 1


# --- counting from the end


@both_protocols
def test_the_last_events_of_a_stream_are_counted_from_the_fixed_end(cli, server, grpc):
    for stream in ("photos", "orders"):
        server.append(stream, *numbered(5))
    with at_each_write(lambda: server.append("orders", *numbered(1))):
        result = cli("export photos orders --from -2 --url", url_of(server, grpc=grpc))
    assert exported(result) == ["3@photos", "4@photos", "3@orders", "4@orders"]
    assert result.err == "4 events of 2 streams exported\n"


@both_protocols
@pytest.mark.parametrize(("before", "expected"), [(5, ["3@a", "4@a"]), (1, ["0@a"]), (0, [])])
def test_the_last_events_of_the_log_are_counted_from_the_fixed_end(cli, server, grpc, before, expected):
    if before:
        server.append("a", *numbered(before))
    with once_the_end_is_fixed(lambda conn: conn.append("a", numbered(3))):
        assert exported(cli("export $all --from -2 --url", url_of(server, grpc=grpc))) == expected


# --- where hidden events cannot be kept


@pytest.mark.parametrize(
    ("options", "before", "expected"),
    [("", 2, "2"), ("", 3, ""), ("--count 1", 1, "1"), ("--from 1", 2, "2")],
)
def test_an_export_of_streams_fails_if_events_were_truncated_meanwhile(admin, server, options, before, expected):
    server.append("first", *numbered(2))
    server.append("cut", *numbered(3))
    with at_each_write(lambda: server.call(lambda conn: conn.update_metadata("cut", truncate_before=before))):
        result = admin(f"export first cut {options}")
    assert "".join(str(line["number"]) for line in result.json_lines(1) if line["stream"] == "cut") == expected
    assert "a truncation or deletion of stream 'cut'" in result.err
    assert admin(f"export first cut {options}").code == 0


@pytest.mark.parametrize("option", ["--exclude-system", "--count 9"])
def test_a_part_of_the_log_fails_if_events_were_deleted_meanwhile(admin, server, option):
    server.append("cart", *numbered(2))
    with once_the_end_is_fixed(lambda conn: conn.delete_stream("cart", expected=ANY)):
        result = admin(f"export $all {option}")
    assert (result.code, "a truncation or deletion of stream 'cart'" in result.err) == (1, True)
    assert admin(f"export $all {option}").code == 0


# --- random changes

STREAMS = ["order-0", "order-1", "order-2", "cart"]


class Operators:
    """The programs and the operators of a server. Each group has a stream of jobs with the same name."""

    def __init__(self, random, *, has_log_groups):
        self.random = random
        self.has_log_groups = has_log_groups
        self.users = set()
        self.projections = set()
        self.changes = 0
        #: The stream of each group, and the number of its first job that is not handled.
        self.groups = {}
        self.pending = {}

    async def change(self, conn, admin, count):
        kinds = [self.append, self.limit, self.delete, self.group, self.work, self.user, self.projection]
        for kind in self.random.choices(kinds, [4, 3, 1, 4, 3, 2, 1], k=count):
            self.changes += 1
            with suppress(StreamDeleted):
                await kind(conn, admin)

    async def append(self, conn, _):
        await conn.append(self.random.choice([*STREAMS, *self.groups]), numbered(self.random.randint(1, 3)))

    async def limit(self, conn, _):
        limits = [
            {"truncate_before": self.random.choice([None, 1, 3, 6])},
            {"max_count": self.random.choice([None, 1, 2])},
            {"acl": Acl(read=f"team-{self.changes}")},
        ]
        stream = self.random.choice(STREAMS)
        # The `$tb` of a soft-deleted stream must not be written again.
        await conn.update_metadata(stream, **{"truncate_before": None, **self.random.choice(limits)})

    async def delete(self, conn, _):
        stream = self.random.choice(STREAMS)
        if await conn.last_number(stream) is not None:
            await conn.delete_stream(stream, expected=ANY, hard=self.random.random() < 0.3)

    async def group(self, conn, _):
        """Create, update or delete a group."""
        name = self.random.choice(["mails", "bills", "labels"])
        settings = EAGER.replace(start_from=START, max_retry_count=self.changes)
        if name not in self.groups:
            self.groups[name] = ALL if self.has_log_groups and name == "labels" else name
            self.pending[name] = 0
            if self.groups[name] == ALL:
                await conn.create_persistent(ALL, name, settings, filter=Filter.by_stream(name))
            elif self.random.random() < 0.5:
                await conn.create_persistent(name, name, settings)
            else:
                self.pending[name] = (await conn.append(name, numbered(1))).last + 1
                await conn.create_persistent(name, name, settings.replace(start_from=END))
        elif self.random.random() < 0.6 and self.groups[name] != ALL:
            await conn.update_persistent(name, name, settings.replace(start_from=self.pending[name]))
        else:
            await conn.delete_persistent(self.groups.pop(name), name)

    async def work(self, conn, _):
        """Let a group handle or park all its jobs."""
        if not self.groups:
            return
        name = self.random.choice(sorted(self.groups))
        stream = self.groups[name]
        last = (await conn.append(name, numbered(2))).last
        async with conn.subscribe_persistent(stream, name, in_flight=1) as jobs:
            async for job in jobs:
                await (jobs.nak(job, action=NakAction.PARK) if self.random.random() < 0.3 else jobs.ack(job))
                if job.number == last:
                    break
            while not await has_checkpoint(conn, stream, name, job):  # noqa: ASYNC110 - the stream may be deleted
                await trio.sleep(0.001)
        self.pending[name] = last + 1

    async def user(self, _, admin):
        login = self.random.choice(["ann", "bob"])
        profile = {"full_name": f"Name {self.changes}", "groups": self.random.sample(["$ops", "hr"], 1)}
        action = self.random.choice(["update", "disable", "enable", "delete"])
        if login not in self.users:
            self.users.add(login)
            await admin.create_user(login, "secret", **profile)
        elif action == "update":
            await admin.update_user(login, **profile)
        else:
            await getattr(admin, f"{action}_user")(login)
            if action == "delete":
                self.users.remove(login)

    async def projection(self, _, admin):
        name = self.random.choice(["count", "sum"])
        action = self.random.choice(["update", "disable", "enable", "delete"])
        if name not in self.projections or action == "update":
            self.projections.add(name)
            await admin.ensure_projection(name, f"fromStream('cart').when({{v{self.changes}: s => s}})", reset=False)
        else:
            await getattr(admin, f"{action}_projection")(name)
            if action == "delete":
                self.projections.remove(name)


async def has_checkpoint(conn, stream, name, job):
    for event in await read(conn, f"$persistentsubscription-{stream}::{name}-checkpoint", backwards=True, count=1):
        if stream == ALL:
            return Position.parse(event.json()) >= job.position
        return int(event.json()) >= job.number
    return False


async def describe(conn, admin):
    """Return what users can see of a server, apart from times and positions."""
    found = {}
    for stream in STREAMS:
        try:
            events = [(event.number, event.id) for event in await read(conn, stream)]
            metadata = await conn.get_metadata(stream)
            found[stream] = (events, await conn.last_number(stream), metadata.max_count, metadata.acl)
        except StreamDeleted:
            found[stream] = "deleted for ever"
    for group in await admin.groups():
        parked = await read(conn, f"$persistentsubscription-{group.stream}::{group.group}-parked")
        settings = (await admin.group(group.stream, group.group)).settings
        found["group", group.group] = (group.stream, settings.max_retry_count, [event.id for event in parked])
    for user in await admin.users():
        if user.login not in ("admin", "ops"):
            found["user", user.login] = (user.full_name, set(user.groups), user.disabled)
    for projection in await admin.projections():
        if not projection.name.startswith("$"):
            stored = (await read(conn, f"$projections-{projection.name}"))[-1].json()
            found["projection", projection.name] = (stored["query"].strip(), projection.is_running)
    return found


class Restore(Move):
    """A restore of the backup that is already in the folder."""

    def cut_over(self, *options):
        return run("import --restore", self._folder / "backup.jsonl", "--url", self.urls[1], *options)


VERSIONS = ["5.0", "23.10", "26.1", "4.1.1"]
SHORT = [0, 1]


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [seed if seed in SHORT else pytest.param(seed, marks=pytest.mark.long) for seed in range(40)]
)
def test_a_restore_equals_the_server_at_the_start_of_the_export(seed, start_server, tmp_path, monkeypatch):
    for variable in ("PASSWORD", "NEW_PASSWORD"):
        monkeypatch.setenv(f"TRIO_EXTREME_{variable}", "changeit")
    monkeypatch.setattr("trio_extreme.copying.projections.projections._POLL", 0.01)
    monkeypatch.setattr("trio_extreme.admin.deploying._SPREAD", 0)
    version = VERSIONS[seed % len(VERSIONS)]
    has_grpc = version in ("23.10", "26.1")
    old = start_server(version=version, projections=True)
    new = start_server(version="26.1", projections=True)
    operators = Operators(Random(seed), has_log_groups=has_grpc)
    use(old, lambda conn, admin: operators.change(conn, admin, 40))
    settle(old)
    expected = use(old, describe)
    pending = {(stream, name): operators.pending[name] for name, stream in operators.groups.items()}
    counts = iter([20, 5, 5, 5, 5])

    def change():
        if count := next(counts, 0):
            use(old, lambda conn, admin: operators.change(conn, admin, count))

    with at_each_write(change):
        backup = run("export $all --url", url_of(old, grpc=has_grpc))
    assert backup.code == 0, backup.err
    assert use(old, describe) != expected
    (tmp_path / "backup.jsonl").write_text(backup.out, "utf-8")
    Restore("restore", old, new, tmp_path).mend()
    assert use(new, describe) == expected

    async def check_groups(conn, _):
        for (stream, name), number in pending.items():
            await conn.append(name, numbered(1))
            first = (await first_delivered(conn, stream, name)).number
            # The last handled job comes once more. The server moves a filtered group's checkpoint past waiting jobs.
            assert first in (number - 1, number) or (stream == ALL and first > number), name

    use(new, check_groups)
