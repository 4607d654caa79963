"""A restore fails if a group starts later on the target, which the operator or an incomplete backup can cause."""

import pytest

from tests.cli.shell import numbered, run
from tests.support.moves import url_of, use
from tests.support.other_clients import create_as_other_clients
from trio_extreme import ALL, PersistentSettings

pytestmark = pytest.mark.slow


@pytest.fixture
def new(start_server):
    return start_server(version="26.1")


@pytest.fixture
def stream():
    return "orders"


@pytest.fixture
def backup(start_server, stream):
    """A backup whose group "g" has to start at event 1 of 5. Three later groups hide the list of its creation."""

    async def fill(conn, _):
        await conn.append("orders", numbered(1))
        for name in "ghij":
            await create_as_other_clients(conn, stream, name)
            await conn.append("orders", numbered(1))

    old = start_server(version="26.1")
    use(old, fill)
    return run("export $all --url", url_of(old)).out


def restore(server, backup, *options):
    result = run("import --restore --url", url_of(server), *options, stdin=backup)
    assert result.code == 0, result.err
    return result.err


def assert_restore_fails(server, backup):
    result = run("import --restore --url", url_of(server), stdin=backup)
    assert result.code == 1
    assert "delete the group on the target" in result.err


def first_delivered(server, stream):
    async def receive(conn, _):
        async with conn.subscribe_persistent(stream, "g", in_flight=100) as events:
            while (event := await anext(events)).stream != "orders":
                pass
            return event.number

    return use(server, receive)


@pytest.mark.parametrize("stream", ["orders", ALL])
def test_a_start_from_a_backup_without_the_creation_is_refused_with_a_remedy(new, backup, stream):
    lines = backup.splitlines(keepends=True)
    restore(new, "".join(line for line in lines if "$export-hidden-$persistent" not in line), "--partial")
    assert first_delivered(new, stream) == 3
    assert_restore_fails(new, backup)
    for name in "gh":
        use(new, lambda conn, _, name=name: conn.delete_persistent(stream, name))
    restore(new, backup)
    assert first_delivered(new, stream) == 1


def test_a_group_that_the_operator_has_created_beforehand_keeps_its_start(new, backup):
    use(new, lambda conn, _: conn.create_persistent("orders", "g", PersistentSettings(start_from=3)))
    assert_restore_fails(new, backup)
    assert first_delivered(new, "orders") == 3


@pytest.mark.parametrize("how", ["update", "create again", "update and scavenge"])
def test_a_start_that_the_operator_has_raised_stays(new, backup, how):
    async def raise_start(conn, _):
        settings = PersistentSettings(start_from=3)
        if how == "create again":
            await conn.delete_persistent("orders", "g")
            await conn.create_persistent("orders", "g", settings)
        # Two updates leave no readable list with the previous start.
        for _ in range(2):
            await conn.update_persistent("orders", "g", settings)

    restore(new, backup)
    use(new, raise_start)
    if how == "update and scavenge":
        assert run("scavenge --url", url_of(new)).code == 0
    assert_restore_fails(new, backup)
    assert first_delivered(new, "orders") == 3
