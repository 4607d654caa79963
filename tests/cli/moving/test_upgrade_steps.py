"""Follows the repairs of docs/upgrading.md and the remedies of the pages on backups and migrations.

Other files follow these steps:

- Export again: test_busy_exports.py.
- Restore a backup that is cut off: test_backups_of_groups.py.
- Bring listeners back after a restore: test_restore_procedures.py.
- Run the commands that a cut-over lists: test_listed_steps.py.
- Translate again: test_documented_procedures.py and tests/copying/consumers/test_repeated_translations.py.
- Repeat a piped `copy`, `translate` or `doctor`: test_closed_pipes.py.
- Scavenge a cluster again: test_scavenge_completion.py.
"""

from dataclasses import make_dataclass
from itertools import islice
from uuid import uuid4

import pytest

from tests.cli.moving.translating import shop, translate
from tests.cli.shell import numbered
from tests.support.bridge_apis import wait_until
from tests.support.copying import read
from tests.support.moves import settle, use
from tests.support.postgres import dsn, postgres
from tests.support.upgrade_steps import code_in_step
from tests.support.versions import PATIENCE, catch_up
from trio_extreme import (
    ALL,
    START,
    AccessDenied,
    Credentials,
    EventTypes,
    Filter,
    MemoryCheckpoints,
    NewEvent,
    PersistentSettings,
    blocking,
)
from trio_extreme.embedded import User

__all__ = ["dsn", "postgres", "shop", "translate"]

pytestmark = pytest.mark.slow

USERS = {"guest": User("secret"), "clerk": User("secret", ("payroll",))}


@pytest.fixture
def server_options():
    return {"version": "23.10"}


@pytest.fixture
def target(start_server):
    return start_server(version="23.10")


@pytest.fixture
def migrate(admin, server, target):
    """A function that runs a command with the addresses of both servers."""
    return lambda line, *more: admin(line, server.admin_url, target.admin_url, *more)


def data_of(server, stream):
    return [int(event.data) for event in server.call(lambda conn: read(conn, stream))]


@pytest.mark.postgres
def test_a_repeated_translation_includes_the_versions(translate, shop, target):
    def run_models():
        for schema in schemas:
            catch_up(shop.listener(shop.store_in(schema), start=START))

    schemas = ["public", "reports_v1", "reports_v2"]
    run_models()
    assert translate("reports").code == 0
    assert translate("reports", "--versions", "reports_v").code == 0
    with blocking.open_connection(target.admin_url) as shop.conn:
        shop.order(10)
        run_models()
    assert [shop.count(schema) for schema in schemas] == [shop.fold()] * 3


def test_an_older_group_gets_its_checkpoint_after_one_event(admin, server):
    def handle_new_event(conn):
        conn.append("orders", NewEvent("Placed"))
        with conn.subscribe_persistent("orders", "mail") as events:
            events.ack(event := next(events))
        return event.number

    older = PersistentSettings(start_from=0, checkpoint_min_count=10, max_retry_count=3)
    server.call(lambda conn: conn.create_persistent("orders", "mail", older))
    (command,) = code_in_step("was created with an earlier release")
    assert admin(command.removeprefix("trio-extreme ").replace("STREAM GROUP", "orders mail")).code == 0
    with blocking.open_admin(server.admin_url) as manager:
        assert manager.group("orders", "mail").settings == older.replace(checkpoint_min_count=1)
    with blocking.fail_after(PATIENCE), blocking.open_connection(server.admin_url) as conn:
        assert handle_new_event(conn) == 0
        wait_until(lambda: conn.last_number("$persistentsubscription-orders::mail-checkpoint") is not None)
    server.restart()
    with blocking.fail_after(PATIENCE), blocking.open_connection(server.admin_url) as conn:
        assert handle_new_event(conn) == 1


@pytest.mark.parametrize("server_options", [{"users": USERS}])
def test_a_lost_acl_is_set_again_and_revealed_events_are_hidden_again(admin, server):
    def read_as(user):
        return server.call(lambda conn: conn.read_event("salaries", 2, credentials=Credentials(user, "secret"))).data

    server.append("salaries", *numbered(2))
    server.delete("salaries", hard=False)
    server.append("salaries", *numbered(1, 2))
    # As `set_metadata` did up to 0.14.
    server.call(lambda conn: conn.update_metadata("salaries", max_count=2, truncate_before=None))
    assert (read_as("guest"), data_of(server, "salaries")) == (b"2", [1, 2])
    assert admin(*code_in_step("removed the ACL and `truncate_before`")).code == 0
    with pytest.raises(AccessDenied):
        read_as("guest")
    assert (read_as("clerk"), data_of(server, "salaries")) == (b"2", [2])
    server.append("salaries", *numbered(2, 3))
    assert data_of(server, "salaries") == [3, 4]


def test_the_check_finds_a_stream_with_a_dollar_sign_that_the_target_lacks(server, target, migrate):
    server.append("orders", *numbered(2))
    assert migrate("copy --cut-over").code == 0
    server.append("$audit", *numbered(1))
    target.append("orders", *numbered(1, 2))
    differences = migrate(*code_in_step("left out your own streams")).json_lines(1)
    assert "$audit" in [line["stream"] for line in differences]


def test_a_recreated_group_gets_the_events_that_its_old_filter_has_missed(event_store_server):
    def ensure(*types):
        conn.ensure_persistent(ALL, "mail", settings, filter=Filter.by_type(*types), update=True)

    def receive(count):
        with conn.subscribe_persistent(ALL, "mail") as group:
            return [event.type for event in islice(group, count)]

    with blocking.fail_after(PATIENCE), blocking.open_connection(event_store_server.connection_string) as conn:
        settings = PersistentSettings(start_from=conn.append("orders", NewEvent("Opened")).position)
        ensure("Placed")
        ensure("Placed", "Paid")
        conn.append("orders", [NewEvent("Paid"), NewEvent("Placed")])
        assert receive(1) == ["Placed"]
        conn.delete_persistent(ALL, "mail")
        ensure("Placed", "Paid")
        assert receive(2) == ["Paid", "Placed"]


def test_a_repeated_scavenge_erases_although_its_output_is_closed(admin, server, broken_pipe):
    async def data_in_log(conn):
        return [event.data async for event in conn.read_all()]

    server.append("profile-1", NewEvent("Named", b"Ana"))
    server.delete("profile-1", hard=True)
    assert b"Ana" in server.call(data_in_log)
    assert admin("scavenge", stdout=broken_pipe).code == 0
    assert b"Ana" not in server.call(data_in_log)


def test_a_repeated_import_into_a_new_stream_has_the_events_that_share_an_id(admin, server):
    shared = uuid4()
    server.append("first", NewEvent("Paid", b"1", id=shared))
    server.append("second", NewEvent("Paid", b"2", id=shared))
    assert admin("import --stream merged", stdin=admin("export first second").out).code == 0
    assert data_of(server, "merged") == [1, 2]


def test_an_incomplete_backup_is_restored_and_translated_on_purpose(admin, server, target, tmp_path):
    server.append("orders", *numbered(3))
    backup = tmp_path / "backup.jsonl"
    backup.write_text(admin("export $all --exclude-system").out, "utf-8")
    admin("import --restore", backup, "--url", target.admin_url).assert_fails(1, "is incomplete")
    assert admin("import --restore --partial", backup, "--url", target.admin_url).code == 0
    assert data_of(target, "orders") == [0, 1, 2]
    assert admin("translate --partial", backup, target.admin_url, "9@orders").values("checkpoint") == [("2@orders",)]


def test_a_second_backup_is_complete_on_an_empty_server(admin, server, target, start_server):
    def restore(to):
        return admin("import --restore --url", to.admin_url, stdin=admin("export $all").out).code

    server.append("orders", *numbered(4))
    admin("meta set orders --max-count 1")
    assert restore(target) == 0
    admin("meta set orders --max-count none")
    empty = start_server()
    assert (restore(target), restore(empty), data_of(empty, "orders")) == (1, 0, [0, 1, 2, 3])


def test_a_restore_after_an_early_write_needs_an_empty_server_or_merge(admin, server, target, start_server):
    def restore(to, *options):
        return admin("import --restore --url", to.admin_url, *options, stdin=backup)

    server.append("orders", *numbered(2))
    backup = admin("export $all").out
    target.append("early", *numbered(1))
    restore(target).assert_fails(1, "'early'", "empty server", "--merge")
    assert target.call(lambda conn: conn.last_number("orders")) is None
    empty = start_server()
    assert (restore(empty).code, data_of(empty, "orders")) == (0, [0, 1])
    assert (restore(target, "--merge").code, data_of(target, "orders"), data_of(target, "early")) == (0, [0, 1], [0])
    # The commands that a restore lists repeat it, perhaps after the programs have started.
    empty.append("late", *numbered(1))
    assert restore(empty).code == 0


def test_the_check_finds_events_that_a_merge_has_not_copied(admin, server, target, migrate):
    server.append("orders", *numbered(2))
    target.append("orders", *numbered(2, 7))
    target.call(lambda conn: conn.update_metadata("orders", truncate_before=2))
    differences = migrate("copy --check").json_lines(1)
    assert "orders" in [line["stream"] for line in differences]


def test_a_second_source_is_merged(admin, server, target, migrate, start_server):
    first = start_server(version="23.10")
    first.append("people", *numbered(1))
    assert admin("copy --cut-over", first.admin_url, target.admin_url).code == 0
    server.append("orders", *numbered(2))
    migrate("copy --cut-over").assert_fails(1, "another server")
    assert migrate("copy --cut-over --merge").code == 0
    assert (data_of(target, "people"), data_of(target, "orders")) == ([0], [0, 1])


def test_the_check_passes_once_a_cut_over_has_placed_the_groups(server, target, migrate):
    server.append("orders", *numbered(2))
    assert migrate("copy --cut-over").code == 0
    server.call(lambda conn: conn.create_persistent("orders", "mail"))
    assert migrate("copy --check").code == 1
    assert (migrate("copy --cut-over").code, migrate("copy --check").code) == (0, 0)
    assert [group.group for group in use(target, lambda _, admin: admin.groups())] == ["mail"]


@pytest.mark.parametrize("is_followed", [False, True])
def test_renumbering_avoids_placeholders(admin, server, target, migrate, is_followed):
    async def types_in_log(conn):
        return {event.type async for event in conn.read_all()}

    server.append("orders", *numbered(4))
    admin("meta set orders --truncate-before 2")
    assert admin("scavenge").code == 0
    assert migrate("copy --cut-over", *["--renumber"] * is_followed).code == 0
    assert ("$copy-placeholder" not in target.call(types_in_log)) == is_followed
    assert data_of(target, "orders") == [2, 3]


@pytest.mark.parametrize("server_options", [{"version": "23.10", "projections": True}])
def test_emitted_streams_are_copied_on_request(server, target, migrate):
    query = "fromStream('orders').when({Placed: (state, event) => { emit('invoices', 'Invoice', event.body); }})"
    use(server, lambda _, admin: admin.create_projection("invoicing", query, emit=True))
    server.append("orders", NewEvent.json("Placed", {"cents": 5}))
    settle(server)
    assert migrate("copy --cut-over --emitted").code == 0
    assert [event.json() for event in target.call(lambda conn: read(conn, "invoices"))] == [{"cents": 5}]


@pytest.mark.parametrize("server_options", [{"version": "23.10", "projections": True}])
@pytest.mark.parametrize("stream", ["$ce-order", ALL])
def test_the_listed_types_are_all_that_a_listener_must_ignore(admin, server, stream):
    shipped, seen = make_dataclass("Shipped", []), []
    server.append("order-1", NewEvent("Packed"), NewEvent.of(shipped()), NewEvent("Packed"))
    server.append("order-2", NewEvent("Labelled"), NewEvent.of(shipped()))
    server.append("people-1", NewEvent("Born"))
    settle(server)
    (pipeline,) = [code for code in code_in_step("whose types are not in") if code.startswith("trio-extreme")]
    command = pipeline.removeprefix("trio-extreme").removesuffix("| sort -u").replace("$ce-order", stream)
    names = set(admin(command, *(["--filter-streams", "order-"] if stream == ALL else [])).out.split())
    assert names == {"Packed", "Labelled", "Shipped"}
    handlers = blocking.Handlers(EventTypes(shipped, ignore=names - {"Shipped"}))
    handlers.on(shipped)(lambda event: seen.append(event.stream))
    options = {"filter": Filter.by_stream("order-") if stream == ALL else None, "checkpoints": MemoryCheckpoints()}
    with blocking.open_connection(server.admin_url) as conn:
        catch_up(blocking.Listener(conn, stream, handlers, **options))
    assert seen == ["order-1", "order-2"]
