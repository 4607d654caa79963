"""A backup does not repeat the settings of all groups for each change of one, and loses nothing by that."""

import pytest

from tests.cli.exporting import first_delivered, once_the_end_is_fixed, use
from tests.cli.shell import numbered
from tests.support.moves import url_of
from tests.support.other_clients import create_as_other_clients
from trio_extreme import NewEvent, PersistentSettings

pytestmark = pytest.mark.node_options(version="23.10")

LISTS = "$persistentSubscriptionConfig"


@pytest.fixture
def new(start_server):
    return start_server(version="23.10")


async def create_groups(conn, numbers):
    """Create each group at the end of `jobs`, before the event with its number."""
    for number in numbers:
        await create_as_other_clients(conn, "jobs", str(number), PersistentSettings(max_retry_count=number))
        await conn.append("jobs", numbered(1))


async def retry_counts(_, admin):
    names = [group.group for group in await admin.groups()]
    return {int(name): (await admin.group("jobs", name)).settings.max_retry_count for name in names}


@pytest.mark.parametrize(("grpc", "count"), [(False, 30), pytest.param(True, 150, marks=pytest.mark.long)])
@pytest.mark.slow
def test_many_groups_take_little_room_and_start_where_they_were_created(admin, server, new, grpc, count):
    async def size_of_lists(conn):
        return sum([len(event.data) async for event in conn.read_all() if event.stream == LISTS])

    async def starts(conn):
        return [(await first_delivered(conn, "jobs", str(number))).number for number in range(count)]

    server.call(lambda conn: create_groups(conn, range(count)))
    backup = admin("export $all --url", url_of(server, grpc=grpc)).out
    assert len(backup) < server.call(size_of_lists) / 2
    assert admin("import --restore --url", url_of(new, grpc=grpc), stdin=backup).code == 0
    assert use(new, retry_counts) == {number: number for number in range(count)}
    assert new.call(starts) == list(range(count))


def test_a_cut_off_backup_has_the_settings_of_that_time(admin, server, new):
    async def prepare(conn):
        await create_groups(conn, range(3))
        await conn.update_persistent("jobs", "1", PersistentSettings(max_retry_count=77))
        await conn.delete_persistent("jobs", "0")
        await create_groups(conn, [3])
        await conn.append("the-cut", numbered(1))
        await create_groups(conn, range(4, 7))

    server.call(prepare)
    backup, _, _ = admin("export $all").out.partition("the-cut")
    assert admin("import --restore --partial --url", new.admin_url, stdin=backup).code == 0
    assert use(new, retry_counts) == {1: 77, 2: 2, 3: 3}


def test_the_last_list_is_complete_even_if_a_deploy_hides_it(admin, server):
    """Releases up to 0.8.0 take the settings from that list alone."""
    server.call(lambda conn: create_groups(conn, range(4)))
    last = admin(f"export {LISTS}").json_lines()[-1]
    with once_the_end_is_fixed(lambda conn: create_groups(conn, range(4, 7))):
        (line,) = [line for line in admin("export $all").json_lines() if line["id"] == last["id"]]
    assert {key: line[key] for key in last} == last | {"stream": f"$export-hidden-{LISTS}"}


@pytest.mark.parametrize("data", ["no JSON", "[]", "{}", '{"entries":[{"stream":[],"group":1}]}'])
def test_another_event_among_the_lists_is_exported_unchanged(admin, server, data):
    server.call(lambda conn: create_groups(conn, [9]))
    server.append(LISTS, NewEvent("Mistake", data.encode()))
    server.call(lambda conn: create_groups(conn, range(3)))
    (line,) = [line for line in admin("export $all").json_lines() if line["type"] == "Mistake"]
    assert (line["stream"], line["data_text"]) == (f"$export-hidden-{LISTS}", data)
