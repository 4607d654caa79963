"""The rules of the pool, on the mock clock and without a database. test_pool.py has them on PostgreSQL."""

from contextlib import AsyncExitStack, asynccontextmanager, suppress
from types import SimpleNamespace

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.sql.postgres import pool as pool_module
from trio_extreme.checkpoints.sql.postgres.pool import PoolShare, logging_in, make_room, using_pool
from trio_extreme.checkpoints.transactional import StalePlan
from trio_extreme.errors import CheckpointError

pytestmark = pytest.mark.usefixtures("autojump_clock")

LOGIN = 0.01


class Connection:
    def __init__(self, database):
        self.database = database
        self.pid = 0
        self.end_reason = None

    async def close(self):
        self.database.open.remove(self)

    def cut(self, reason):
        self.end_reason = reason


class Heartbeat:
    is_due = False
    seconds = 0
    count = 0

    async def check(self):
        self.count += 1
        await trio.sleep(self.seconds)


class Session:
    is_lost = False
    is_idle = True

    def __init__(self, connection):
        self.connection = connection
        self.heartbeat = Heartbeat()

    def work_for(self, main, marks):
        self.main = main

    def is_apart_from(self, main):
        return False

    async def adopt(self, connection):
        await trio.sleep(connection.database.setup_time)
        connection.pid = 1
        return Session(connection)


class Database:
    timeout = 10

    def __init__(self, name="shop"):
        self.name = name
        self.open = []
        self.logins = 0
        self.setup_time = 0
        #: The error of each login, or None.
        self.error = None

    def __repr__(self):
        return self.name

    async def connect(self):
        self.logins += 1
        await trio.sleep(LOGIN)
        if self.error is not None:
            raise self.error
        self.open.append(Connection(self))
        return self.open[-1]


class User:
    """A listener, whose transactions last until they are ended."""

    def __init__(self, nursery, pool, limit):
        self.main = Session(Connection(pool.database))
        self.refusals, self.errors, self.sessions, self._scopes = [], [], [], []
        self.borrower = PoolShare(pool, self.main, limit, self.refusals.append)
        self._nursery = nursery

    async def begin(self, count=1, *, wait=0.2):
        for _ in range(count):
            self._scopes.append(trio.CancelScope())
            self._nursery.start_soon(self._transact, self._scopes[-1])
            await wait_all_tasks_blocked()
        await trio.sleep(wait)

    async def end(self, count=None):
        """End the oldest transactions, or all."""
        for scope in self._scopes[:count]:
            self._scopes.remove(scope)
            scope.cancel()
        await wait_all_tasks_blocked()

    @property
    def held(self):
        return len(self.borrower.held)

    async def _transact(self, scope):
        try:
            with scope:
                async with self.borrower.borrow() as session:
                    self.sessions.append(session)
                    await trio.sleep_forever()
        except (CheckpointError, ValueError) as error:
            self.errors.append(error)


@asynccontextmanager
async def open_scene(size, *limits, database=None):
    """Yield a pool with a user for each limit. Nothing may stay open."""
    database = database or Database()
    with using_pool(store := object(), database, size) as pool:
        async with trio.open_nursery() as nursery:
            users = [User(nursery, pool, limit) for limit in limits]
            # The transactions of the nursery end before the users leave.
            async with AsyncExitStack() as stack:
                for user in users:
                    await stack.enter_async_context(user.borrower.joined())
                yield SimpleNamespace(pool=pool, database=database, users=users, store=store, nursery=nursery)
                for user in users:
                    await user.end()
                await trio.sleep(2)
    assert pool.size == 0


# --- lending


async def test_a_connection_is_opened_only_while_somebody_waits_and_is_used_again():
    async with open_scene(5, 5) as scene:
        (user,) = scene.users
        for _ in range(3):
            await user.begin()
            await user.end()
        assert (scene.database.logins, len(set(user.sessions)), user.sessions[0].main) == (1, 1, user.main)


async def test_connections_are_opened_one_at_a_time():
    async with open_scene(None, 5, 5) as scene:
        for user in scene.users:
            await user.begin(2, wait=0)
        await trio.sleep(1.5 * LOGIN)
        assert (scene.pool.size, scene.database.logins) == (1, 2)
        await trio.sleep(0.2)
        assert (scene.pool.size, scene.database.logins) == (4, 4)


@pytest.mark.parametrize(("size", "limit", "held"), [(3, 5, 3), (5, 2, 2), (None, 4, 4)])
async def test_both_limits_hold_while_a_listener_has_connections(size, limit, held):
    async with open_scene(size, limit) as scene:
        await scene.users[0].begin(6, wait=4)
        assert (scene.users[0].held, scene.database.logins) == (held, held)


async def test_a_free_connection_goes_to_the_listener_that_has_the_fewest_and_then_has_waited_longest():
    async with open_scene(2, 5, 5, 5) as scene:
        busy, late, early = scene.users
        await busy.begin(4)
        await early.begin()
        await late.begin()
        await busy.end(1)
        assert [user.held for user in scene.users] == [1, 0, 1]


async def test_a_listener_that_has_had_none_for_a_second_opens_one_above_the_limit():
    async with open_scene(1, 5, 5) as scene:
        hanging, starving = scene.users
        await hanging.begin()
        await starving.begin(3, wait=0.9)
        assert starving.held == 0
        await trio.sleep(3)
        assert (starving.held, scene.database.logins) == (1, 2)


async def test_a_listener_that_has_just_had_a_connection_is_not_starving():
    async with open_scene(1, 5, 5) as scene:
        first, second = scene.users
        await first.begin()
        await second.begin(wait=0.3)
        await first.begin()
        await first.end(1)
        await trio.sleep(1.7)
        assert (first.held, second.held) == (0, 1)
        await trio.sleep(0.3)
        assert first.held == 1


async def test_above_the_limit_only_a_listener_without_a_connection_gets_one():
    async with open_scene(1, 5, 5) as scene:
        hanging, other = scene.users
        await hanging.begin(2)
        await other.begin(wait=1.2)
        await other.end()
        assert (hanging.held, scene.pool.size) == (1, 2)
        await other.begin()
        assert (other.held, scene.database.logins) == (1, 2)
        await other.end()
        await trio.sleep(0.9)
        assert scene.pool.size == 2
        await trio.sleep(0.7)
        assert scene.pool.size == 1


@pytest.mark.parametrize(("size", "gap", "left"), [(1, 0, 1), (1, 0.6, 2), (2, 0, 2)])
async def test_above_the_limit_the_second_connection_that_comes_back_at_once_is_closed(size, gap, left):
    async with open_scene(size, 5, 5) as scene:
        first, second = scene.users
        await first.begin()
        await second.begin(wait=1.2)
        await first.end()
        await trio.sleep(gap)
        await second.end()
        assert scene.pool.size == left


async def test_a_connection_that_arrives_with_a_cancellation_goes_back():
    async with open_scene(1, 5) as scene:
        (user,) = scene.users
        async with user.borrower.borrow():
            await user.begin()
            user._scopes[0].cancel()
        await wait_all_tasks_blocked()
        assert (user.held, user.sessions, scene.pool.size) == (0, [], 1)


async def test_a_cancelled_request_gets_nothing():
    async with open_scene(1, 5) as scene:
        (user,) = scene.users
        async with user.borrower.borrow():
            await user.begin()
            await user.end()
        assert (user.held, len(user.borrower.requests)) == (0, 0)


# --- closing


@pytest.mark.parametrize("size", [1, 2])
async def test_an_idle_connection_is_closed_after_half_the_timeout(size):
    async with open_scene(size, 5) as scene:
        await scene.users[0].begin()
        await scene.users[0].end()
        await trio.sleep(4.9)
        assert scene.pool.size == 1
        await trio.sleep(0.7)
        assert (scene.pool.size, scene.database.open) == (0, [])


@pytest.mark.parametrize("fault", ["lost", "too old", "rollback failed"])
async def test_a_connection_that_is_unusable_is_not_lent_again(fault, autojump_clock):
    async with open_scene(1, 5) as scene:
        borrower = scene.users[0].borrower
        async with borrower.borrow() as first:
            first.is_idle = fault != "rollback failed"
        first.is_lost = fault == "lost"
        if fault == "too old":
            # As when the process was suspended.
            autojump_clock.jump(6)
        async with borrower.borrow() as second:
            assert second is not first


def deadlock():
    error = DatabaseUnavailable("deadlock")
    error.__cause__ = type("Error", (Exception,), {"sqlstate": "40P01"})()
    return error


@pytest.mark.parametrize(
    ("error", "size"), [(DatabaseUnavailable("read-only"), 0), (deadlock(), 1), (StalePlan("old"), 1), (KeyError(), 1)]
)
async def test_only_an_error_that_may_need_a_new_connection_closes_it(error, size):
    async with open_scene(1, 5) as scene:
        with suppress(type(error)):
            async with scene.users[0].borrower.borrow():
                raise error
        assert scene.pool.size == size


@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_listener_that_leaves_closes_the_idle_connections_only_if_it_has_lost_its_own(is_lost):
    async with open_scene(2, 5) as scene:
        leaving = User(scene.nursery, scene.pool, 5)
        async with leaving.borrower.joined(), leaving.borrower.borrow():
            leaving.main.is_lost = is_lost
        assert scene.pool.size == (0 if is_lost else 1)


async def test_a_pool_exists_for_as_long_as_somebody_uses_it():
    store, database = object(), Database()
    with using_pool(store, database, 1) as first:
        with using_pool(store, database, 1) as second:
            assert second is first
        with using_pool(store, database, 1) as third:
            assert third is first
    with using_pool(store, database, 1) as later:
        assert later is not first


# --- logins that fail


@pytest.mark.parametrize(("held", "error"), [(0, DatabaseUnavailable("full")), (1, ValueError("wrong password"))])
async def test_a_failed_login_is_raised_unless_the_pool_can_go_on_without_it(held, error):
    async with open_scene(5, 5) as scene:
        (user,) = scene.users
        await user.begin(held)
        scene.database.error = error
        await user.begin()
        assert (user.errors, user.refusals, user.held) == ([error], [], held)
        assert scene.database.logins == held + 1
        scene.database.error = None
        await user.begin(2)
        assert user.held == held + 2


async def test_an_error_that_arrives_with_a_cancellation_is_dropped(monkeypatch):
    async def connect():
        await trio.sleep(LOGIN)
        user._scopes[0].cancel()
        raise ValueError

    async with open_scene(5, 5) as scene:
        (user,) = scene.users
        monkeypatch.setattr(scene.database, "connect", connect)
        await user.begin()
        assert (user.errors, user.held) == ([], 0)


async def test_a_connection_that_opens_after_its_listener_has_left_is_closed(monkeypatch):
    async def adopt(connection):
        with trio.CancelScope(shield=True):
            await trio.sleep(1)
        return Session(connection)

    async with open_scene(5, 5) as scene:
        leaving = User(scene.nursery, scene.pool, 5)
        monkeypatch.setattr(leaving.main, "adopt", adopt)
        async with leaving.borrower.joined():
            await leaving.begin()
            await leaving.end()
        assert (scene.pool.size, scene.database.open) == (0, [])


async def test_a_connection_above_the_limit_is_kept_although_another_has_just_come_back():
    async with open_scene(1, 5, 5, 5) as scene:
        busy, hanging, starving = scene.users
        await busy.begin()
        await hanging.begin(wait=0.1)
        await starving.begin(wait=0.8)
        await busy.end()
        await trio.sleep(0.3)
        assert (hanging.held, starving.held, scene.database.logins) == (1, 1, 2)


async def test_a_login_may_fail_after_its_request_has_gone():
    async with open_scene(5, 5) as scene:
        scene.database.error = DatabaseUnavailable("full")
        await scene.users[0].begin(wait=0)
        await scene.users[0].end()
        await trio.sleep(1)
        assert (scene.users[0].errors, scene.database.logins) == ([], 1)


@pytest.mark.parametrize(("held", "kept"), [(1, 1), (3, 2), (8, 6)])
async def test_after_a_refused_login_the_pool_is_a_quarter_smaller_for_ten_seconds(held, kept):
    async with open_scene(20, 20) as scene:
        (user,) = scene.users
        await user.begin(held)
        scene.database.error = DatabaseUnavailable("full")
        await user.begin()
        assert (user.errors, user.refusals) == ([], [scene.database.error])
        scene.database.error = None
        await user.end()
        await user.begin(10, wait=9)
        assert user.held == kept
        await trio.sleep(1.5)
        assert user.held == 10


@pytest.mark.parametrize(("name", "left"), [("shop", 0), ("other", 2)])
async def test_a_refusal_closes_the_idle_connections_of_all_pools_of_that_database(name, left):
    async with open_scene(5, 5) as scene:
        await scene.users[0].begin(2)
        await scene.users[0].end()
        make_room(Database(name))
        assert scene.pool.size == left


async def test_an_empty_pool_is_not_limited_by_a_refusal():
    async with open_scene(5, 5) as scene:
        make_room(scene.database)
        await scene.users[0].begin(3)
        assert scene.users[0].held == 3


@pytest.mark.parametrize(("pid", "seconds", "left"), [(0, 0.9, 2), (0, 1.8, 0), (1, 1.8, 2)])
async def test_a_login_that_gets_no_response_for_a_second_makes_room(pid, seconds, left):
    async with open_scene(5, 5) as scene:
        await scene.users[0].begin(2)
        await scene.users[0].end()
        connection = Connection(scene.database)
        connection.pid = pid
        with logging_in(connection):
            await trio.sleep(seconds)
        assert scene.pool.size == left


@pytest.mark.parametrize(("held", "left"), [(0, 0), (1, 2)])
async def test_others_make_room_only_for_a_pool_that_has_nothing(held, left):
    async with open_scene(5, 5) as full, open_scene(5, 5) as needy:
        await needy.users[0].begin(held)
        await full.users[0].begin(2)
        await full.users[0].end()
        needy.database.setup_time = 2
        await needy.users[0].begin(wait=2.5)
        assert (full.pool.size, needy.database.logins) == (left, held + 1)


# --- other users of the limit


@pytest.mark.parametrize(("begun", "ended", "seconds", "left"), [(1, 1, 0, 1), (2, 2, 0.02, 1), (2, 0, 1, 2)])
async def test_a_reservation_closes_an_idle_connection_or_waits_a_second(begun, ended, seconds, left):
    async with open_scene(2, 5) as scene:
        await scene.users[0].begin(begun)
        await scene.users[0].end(ended)
        began = trio.current_time()
        async with scene.pool.reserve():
            assert (trio.current_time() - began, scene.pool.size) == (
                pytest.approx(seconds, abs=0.021 * bool(seconds)),
                left,
            )


async def test_the_end_of_a_reservation_lets_a_waiting_transaction_begin():
    async with open_scene(2, 5) as scene:
        async with scene.pool.reserve():
            await scene.users[0].begin(2)
            assert scene.users[0].held == 1
        await trio.sleep(2 * LOGIN)
        assert scene.users[0].held == 2


@pytest.mark.parametrize(
    ("size", "limit", "slots"),
    [
        (8, 16, [2, 0]),
        (None, 16, [4, 4]),
        (20, 8, [2, 2]),
        (1, 1, [1, 0]),
        # There is a second slot if it leaves a connection for new events.
        (None, 4, [2, 2]),
        (None, 2, [1, 1]),
        (3, 16, [2, 0]),
        (2, 16, [1, 0]),
    ],
)
async def test_retries_get_a_quarter_of_the_pool_and_of_their_listener(size, limit, slots):
    async def retry(user, granted):
        with user.borrower.try_retry_slot() as has_slot:
            granted.append(has_slot)
            await trio.sleep(1)

    async with open_scene(size, limit, limit) as scene:
        for _ in range(2):
            granted = [], []
            async with trio.open_nursery() as nursery:
                for user, own in zip(scene.users, granted, strict=True):
                    for _ in range(6):
                        nursery.start_soon(retry, user, own)
                    await wait_all_tasks_blocked()
            assert list(map(sum, granted)) == slots


# --- heartbeats


@pytest.mark.parametrize("is_due", [False, True])
async def test_a_held_connection_gets_one_heartbeat_at_a_time_when_that_is_due(is_due):
    async with open_scene(2, 5) as scene, scene.users[0].borrower.borrow() as session:
        session.heartbeat.is_due, session.heartbeat.seconds = is_due, 2.2
        await trio.sleep(2.5)
        assert session.heartbeat.count == is_due


@pytest.mark.parametrize(("seconds", "reason"), [(0.8, None), (5, "a heartbeat got no answer")])
async def test_a_connection_goes_back_after_its_heartbeat_or_is_cut(seconds, reason):
    async with open_scene(2, 5) as scene:
        async with scene.users[0].borrower.borrow() as session:
            session.heartbeat.is_due, session.heartbeat.seconds = True, seconds
            await trio.sleep(0.6)
            began = trio.current_time()
        assert (0.5 < trio.current_time() - began <= 1, session.connection.end_reason) == (True, reason)


async def test_the_connections_of_a_listener_are_cut_with_its_own():
    async with open_scene(2, 5) as scene, scene.users[0].borrower.borrow() as session:
        scene.users[0].main.connection.cut("frozen")
        await trio.sleep(0.6)
        assert session.connection.end_reason == "frozen"


async def test_an_empty_pool_wakes_no_task(monkeypatch):
    monkeypatch.setattr(pool_module.Pool, "tidy", lambda _: pytest.fail("it is awake"))
    async with open_scene(2, 5):
        await trio.sleep(100)
