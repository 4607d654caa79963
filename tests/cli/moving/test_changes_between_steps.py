"""What changes between the steps of a move fails the check, and the listed commands make it pass."""

import pytest
import trio

from tests.support.moves import EAGER, Move, describe, url_of, use
from tests.support.projecting import create_by_http, query
from trio_extreme import ALL, Admin, Filter, NewEvent, OperationTimedOut

pytestmark = pytest.mark.slow

REFUNDING = query().replace("Placed:", "Refunded: (s, e) => { s.total -= 1 },\r\n\tPlaced:")


@pytest.fixture
def way():
    return "copy"


@pytest.fixture
def move(way, start_server, tmp_path, monkeypatch):
    for variable in ("PASSWORD", "TARGET_PASSWORD", "NEW_PASSWORD"):
        monkeypatch.setenv(f"TRIO_EXTREME_{variable}", "changeit")
    monkeypatch.setattr("trio_extreme.copying.projections.projections._POLL", 0.01)
    old, new = (start_server(version="26.1", projections=True) for _ in range(2))
    old.append("order-1", NewEvent.json("Placed", {"n": 1}))
    return Move(way, old, new, tmp_path)


def assert_mended(move, *streams):
    assert sorted(move.check()) == sorted(streams)
    steps = move.mend(deletes=True)
    assert (move.check(), describe(move.new)) == ({}, describe(move.old))
    return steps


@pytest.mark.parametrize("way", ["copy", pytest.param("restore", marks=pytest.mark.long)])
def test_users_are_compared_and_mended_in_both_directions(move):
    logins = ["jane", "gone", "locked", "unlocked", "renamed"]

    async def create(_, admin):
        for login in logins:
            await admin.create_user(login, "secret", full_name="Ann\tO'; exit 1 #\n", groups=["$admins", "a b"])
        await admin.disable_user("unlocked")

    async def change(_, admin):
        await admin.update_user("jane", full_name="Jane", groups=[])
        await admin.delete_user("gone")
        await admin.disable_user("locked")
        await admin.enable_user("unlocked")
        await admin.update_user("renamed", full_name="", groups=["a b", "$admins"])
        await admin.delete_user("ops")

    use(move.old, create)
    move.mend()
    use(move.old, change)
    assert_mended(move, *(f"$user-{login}" for login in (*logins, "ops")))


@pytest.mark.long
def test_the_user_of_the_target_is_never_deleted_and_changed_last(move):
    use(move.new, lambda _, admin: admin.create_user("mover", "changeit", groups=["$admins"]))
    move.urls = move.urls[0], url_of(move.new, login="mover")
    assert (move.mend(), move.check()) == ([], {})
    use(move.old, lambda _, admin: admin.create_user("mover", "changeit"))
    use(move.old, lambda _, admin: admin.create_projection("p", query(""), watch=0))
    assert "user update mover --no-groups" in move.mend()[-1]
    assert describe(move.new) == describe(move.old)


@pytest.mark.parametrize("options", [(), ("--merge",)])
def test_a_cut_over_only_suggests_to_delete_what_the_target_had(move, options):
    use(move.new, lambda _, admin: admin.create_user("own", "secret"))
    (step,) = move.mend(*options)
    assert step.startswith("# unless it is the target's own: trio-extreme user delete own")


@pytest.mark.parametrize("has_input", [pytest.param(False, marks=pytest.mark.long), True])
def test_an_updated_projection_is_reset_only_if_it_has_missed_events(move, has_input):
    use(move.old, lambda _, admin: admin.create_projection("p", query(), emit=True))
    move.mend()
    # Without a reset, the first order stays counted once.
    text = REFUNDING if has_input else query().replace("e.body.n", "2")
    use(move.old, lambda _, admin: admin.update_projection("p", text))
    if has_input:
        move.old.append("order-1", NewEvent.json("Refunded", {}))
        move.cut_over()
    steps = assert_mended(move, "$projections-p")
    assert any("projection reset" in step for step in steps) == has_input


@pytest.mark.long
def test_projections_are_stopped_started_and_deleted(move):
    async def create(_, admin):
        await admin.create_projection("stopped", query(""), watch=0)
        await admin.create_projection("started", query(""), enabled=False)
        await admin.create_projection("gone", query(), emit=True, track_emitted_streams=True)

    async def change(_, admin):
        await admin.disable_projection("stopped")
        await admin.enable_projection("started")
        await admin.delete_projection("gone", delete_emitted_streams=True)
        await admin.create_projection("heir", query(), emit=True)
        await admin.disable_projection("$streams")

    use(move.old, create)
    move.mend()
    use(move.old, change)
    use(move.new, lambda _, admin: admin.disable_projection("$by_event_type"))
    names = ("stopped", "started", "gone", "heir", "$streams", "$by_event_type")
    assert_mended(move, *(f"$projections-{name}" for name in names))


@pytest.mark.long
def test_another_configuration_of_a_standard_projection_is_a_difference(move):
    move.old.append("$projections-$by_category", NewEvent.json("Other", {"enabled": True, "query": "last\r\n-"}))
    assert_mended(move, "$projections-$by_category", "order-1")


@pytest.mark.long
def test_the_steps_go_on_after_a_projection_that_is_faulted_on_the_source(move):
    use(move.old, lambda _, admin: admin.create_projection("p", query("throw 1", "fromStream('bad')"), watch=0))
    move.old.append("bad", NewEvent.json("Placed", {"n": 1}))
    steps = assert_mended(move, "$projections-p", "order-1", "bad")
    assert "# projection 'p' is faulted on the source, and may fail here too" in steps


@pytest.mark.long
def test_no_listed_projection_finds_copies_in_its_streams(move):
    use(move.old, lambda _, admin: admin.create_projection("p", query(), emit=True))
    (step,) = move.mend("--emitted")
    assert (step.startswith("# projection 'p' is not compared: its streams are copied"), move.check()) == (True, {})


def test_the_engine_and_the_spelling_of_javascript_are_told_apart(move):
    for name, parameters in (("lower", "type=js"), ("two", "type=js&emit=true&engineversion=2")):
        node = move.old._node
        trio.from_thread.run(create_by_http, node, name, query(""), parameters, trio_token=move.old._token)
    steps = move.mend()
    lower, two = [step for step in steps if "projection create" in step]
    assert ("lower" in lower, "--engine" in lower, two.startswith("# ")) == (True, False, True)
    assert move.check() == {}
    move.follow(two.removeprefix("# "))
    assert_has_engine_2(move.new, "two", emit=True)


def assert_has_engine_2(server, name, **options):
    outcome = use(server, lambda _, admin: admin.ensure_projection(name, query(""), engine=2, watch=0, **options))
    assert outcome == "unchanged"


def test_a_projection_of_engine_2_that_emits_nothing_is_created(move):
    use(move.old, lambda _, admin: admin.create_projection("p", query(""), engine=2, enabled=False))
    move.mend()
    assert_has_engine_2(move.new, "p")


@pytest.mark.long
def test_groups_that_are_gone_or_have_another_filter_are_deleted(move):
    async def change(conn, _):
        await conn.delete_persistent("order-1", "gone")
        await conn.delete_persistent(ALL, "g")
        await conn.create_persistent(ALL, "g", EAGER)

    use(move.old, lambda conn, _: conn.create_persistent("order-1", "gone", EAGER))
    use(move.old, lambda conn, _: conn.create_persistent(ALL, "g", EAGER, filter=Filter.by_stream("a")))
    move.mend()
    use(move.old, change)
    assert_mended(move, "order-1", ALL)


@pytest.mark.long
def test_no_command_is_listed_for_a_target_without_projections(move, start_server):
    move.urls = move.urls[0], url_of(start_server(version="26.1"), login="admin")
    (step,) = move.mend()
    assert step.startswith("# the target runs no projections: start it with --run-projections=All")
    assert "$projections-$by_category" in move.check()


@pytest.mark.long
def test_users_are_only_named_if_a_side_shows_none(move, monkeypatch):
    async def refuse(_):
        await trio.lowlevel.checkpoint()
        raise OperationTimedOut("an insecure server has no users, and never answers")

    use(move.old, lambda _, admin: admin.create_user("jane", "secret"))
    monkeypatch.setattr(Admin, "users", refuse)
    assert (move.mend(), move.check()) == (["# user 'jane' is not compared: the target shows no users"], {})
