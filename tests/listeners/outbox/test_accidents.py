"""A service with two replicas sends a mail for each order, and meets one accident after another.

No mail may be missed or out of order. A mail is repeated only if a crash, a lost server or a restore undoes its record.
"""

import copy
import math
import shutil
from dataclasses import dataclass
from itertools import product

import pytest
import trio

import trio_extreme as es
from tests.listeners.outbox.shop import SERVERS, SOURCES, open_shop

ACCIDENTS = {}
OVER_GRPC = (
    "crash_in_a_mail",
    "server_restarts_in_a_mail",
    "files_restored_under_running_replicas",
    "copied_and_cut_over",
)
"""Each accident runs over TCP, which takes less time, or over gRPC. All combinations are long tests."""


def accident(repeats=0, *, has_server=True):
    def register(function):
        ACCIDENTS[function.__name__] = function, repeats, has_server

    return register


@accident()
async def one_replica_is_ready_first(shop):
    await shop.order(5, wanted=False)
    await trio.sleep(1)
    slow = shop.launch()
    connect = slow.connect

    async def connect_and_fail(*address):
        slow.is_cut_off = len(slow.streams) > 0 and trio.current_time() < back_at
        return await connect(*address)

    back_at, slow.connect = trio.current_time() + 5, connect_and_fail
    while not hasattr(slow, "conn"):  # noqa: ASYNC110 - no event
        await trio.lowlevel.checkpoint()
    await slow.streams[0].aclose()
    await shop.start(1)
    await shop.order(2)


@accident()
async def database_emptied(shop):
    await shop.begin()
    await shop.stop()
    await shop.order(4)
    shop.database = es.MemoryCheckpoints()
    await shop.start()


@accident()
async def database_restored(shop):
    await shop.begin()
    dump = copy.deepcopy(shop.database)
    await shop.order(7)
    await shop.drain()
    await shop.stop()
    shop.database = dump
    await shop.start()


@accident()
async def rolling_deploy(shop):
    shop.mail_seconds = 0.5
    for old in await shop.begin():
        await shop.order(10)
        await shop.start(1)
        await old.stop()


@accident(repeats=1)
async def crash_in_a_mail(shop):
    await shop.begin()
    await (await shop.in_mail()).crash()


@accident()
async def crash_while_idle(shop):
    await shop.begin()
    await shop.sending.crash()


@accident(repeats=1)
async def replica_is_cut_off_and_returns(shop):
    await shop.begin()
    replica = await shop.in_mail()
    await replica.cut_off()
    await trio.sleep(40)
    await shop.order(3)
    replica.is_cut_off = False


@accident()
async def mail_takes_two_minutes(shop):
    await shop.begin()
    await shop.in_mail(120)
    await trio.sleep(120)


@accident()
async def mail_is_down_for_ten_minutes(shop):
    replicas = await shop.begin()
    shop.is_mail_down = True
    # The server's projections add up to two links for each event that the outbox writes.
    before = await shop.log_length(with_links=False)
    await shop.order(3)
    await trio.sleep(600)
    shown = [one.running.status["listeners"][0] for one in replicas]
    assert any(one["is_stalled"] and one["last_error"] == "OSError" for one in shown), shown
    assert await shop.log_length(with_links=False) - before < 150
    shop.is_mail_down = False


@accident()
async def server_restarts_in_a_mail(shop):
    await shop.begin()
    await shop.in_mail(5)
    shop.node.faults.restart(30)
    await trio.sleep(60)


@accident()
async def connections_break_in_a_long_mail(shop):
    await shop.begin()
    await shop.in_mail(40)
    shop.node.faults.kill_connections()
    await trio.sleep(60)


@accident()
async def idle_beside_other_listeners(shop):
    """A second outbox and a strict read model follow the whole log."""

    @dataclass
    class Placed: ...

    @dataclass
    class Visited: ...

    async def ignore(_): ...

    await shop.begin()
    types = es.EventTypes(Placed, Visited)
    strict = es.Listener(shop.admin, es.ALL, es.Handlers(types), checkpoints=es.MemoryCheckpoints())
    other = es.Outbox(shop.admin, "hooks", ignore)
    async with es.run_listeners(strict, other):
        await shop.order(3)
        await shop.drain()
        before = await shop.log_length()
        await trio.sleep(600)
        assert (written := await shop.log_length() - before) == 0, f"{written} events while idle"


@accident()
async def old_mailer_is_replaced(shop):
    """Rolling deploys under load: there, back, there again, and then without the old store."""
    shop.mail_seconds = 0.5
    await shop.order(5, wanted=False)
    await trio.sleep(1)
    replicas = await shop.start(is_old=True)
    await shop.order(3)
    await deploy(shop, replicas, {"is_moving": True}, {"is_old": True}, {"is_moving": True}, {})


@accident()
async def outbox_is_renamed(shop):
    """The same steps, and a rollback of the last one."""
    shop.mail_seconds = 0.5
    renaming, renamed = {"name": "mail", "replaces": "email"}, {"name": "mail"}
    await deploy(shop, await shop.begin(), renaming, {}, renaming, renamed, renaming, renamed)
    await shop.admin.delete_stream("outbox-email", expected=es.ANY)


@accident()
async def outbox_is_renamed_while_it_is_stopped(shop):
    await shop.begin()
    for options in [{"name": "mail", "replaces": "email"}, {}, {"name": "mail", "replaces": "email"}, {"name": "mail"}]:
        await shop.stop()
        await shop.order(2)
        await shop.start(**options)
        await shop.drain()


@accident(repeats=1)
async def replica_with_the_old_lock_is_cut_off(shop):
    await shop.order(5, wanted=False)
    await trio.sleep(1)
    await shop.start(is_moving=True)
    await (await shop.in_mail()).cut_off()


async def deploy(shop, replicas, *releases):
    for options in releases:
        for old in replicas[:]:
            await shop.order(6)
            replicas += await shop.start(1, **options)
            await trio.sleep(1)
            await old.stop()
            replicas.remove(old)
        await trio.sleep(3)


async def restore_files(shop, *, keeps_running):
    async with shop.server("events.db"):
        await shop.begin()
        await shop.stop()
        await shop.order(2)
        await trio.sleep(1)
    shutil.copy("events.db", "backup.db")
    async with shop.server("events.db", is_new=False):
        await shop.start()
        await shop.order(5)
        await shop.drain()
        if not keeps_running:
            await shop.stop()
    for replica in shop.replicas:
        await replica.cut_off()
    async with shop.server("backup.db", is_new=False):
        await shop.order(20)
        for replica in shop.replicas:
            replica.is_cut_off = False
        if not keeps_running:
            await shop.start()
        await shop.drain()
        assert not shop.wanted - set(shop.sent) or shop.errors, f"{len(shop.wanted - set(shop.sent))} mails still wait"
        await shop.finish()


# Two mails are waiting in the backup, and are sent after it. The restore undoes the record of that.
@accident(repeats=2, has_server=False)
async def files_restored(shop):
    await restore_files(shop, keeps_running=False)


@accident(repeats=2, has_server=False)
async def files_restored_under_running_replicas(shop):
    await restore_files(shop, keeps_running=True)


async def export_and_import(shop, prepare):
    async with shop.server() as (node, _):
        await shop.begin()
        await prepare()
        backup = await shop.command("export", "$all", "--url", node.connection_string)
        await shop.stop()
    async with shop.server(is_new=False) as (node, _):
        await shop.command("import", "--restore", "--url", node.connection_string, stdin=backup)
        await shop.start()
        await shop.finish()


@accident(has_server=False)
async def exported_and_imported(shop):
    async def leave_orders_waiting():
        await shop.stop()
        await shop.order(4)

    await export_and_import(shop, leave_orders_waiting)


@accident(has_server=False)
async def exported_after_the_last_customer_was_erased(shop):
    async def erase():
        await shop.order(3, customer="ana")
        await shop.drain()
        await shop.stop()
        if shop.source["stream"] == "order-all":
            await shop.admin.update_metadata("order-all", truncate_before=shop.serial)
        else:
            await shop.admin.delete_stream("order-ana", hard=True, expected=es.ANY)
        await shop.order(4)

    await export_and_import(shop, erase)


@accident(has_server=False)
async def exported_while_mail_is_sent(shop):
    """The backup ends at some moment of a busy queue. The mail that was sent after that moment must come again."""
    async with shop.server() as (node, _):
        await shop.begin()
        await shop.order(300)
        backup = await shop.command("export", "$all", "--url", node.connection_string)
        await shop.stop()
        before = len(shop.sent)
    async with shop.server(is_new=False) as (node, _):
        await shop.command("import", "--restore", "--url", node.connection_string, stdin=backup)
        await shop.start()
        await shop.finish()
    again = set(shop.sent[:before]) & set(shop.sent[before:])
    assert min(again, default=math.inf) > 17, "mail from before the backup was repeated"
    shop.sent[:before] = [serial for serial in shop.sent[:before] if serial not in again]


@accident(has_server=False)
async def copied_and_cut_over(shop):
    """The replicas keep running, and their address moves to the new server."""
    async with shop.server() as (old, _), shop.server(is_new=False, is_used=False) as (new, admin):
        replicas = await shop.begin()
        shop.is_mail_down = True
        await shop.order(4)
        for replica in replicas:
            await replica.cut_off()
        await shop.command("copy", old.connection_string, new.connection_string, "--cut-over")
        shop.node, shop.admin, shop.is_mail_down = new, admin, False
        for replica in replicas:
            replica.is_cut_off = False
        await shop.finish()


def as_case(case):
    name, *setup = case
    is_usual = setup == ["grpc" if name in OVER_GRPC else "tcp", "filter"]
    return pytest.param(*case, marks=[] if is_usual else pytest.mark.long)


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "server", "source"), list(map(as_case, product(ACCIDENTS, SERVERS, SOURCES))))
async def test_no_mail_is_missed(name, server, source, autojump_clock):
    function, repeats, has_server = ACCIDENTS[name]
    async with open_shop(server, source, repeats=repeats) as shop:
        if has_server:
            async with shop.server():
                await function(shop)
                await shop.finish()
        else:
            await function(shop)
