"""A password that was changed is replaced if there is a new one, and is otherwise reported, also after a restart."""

import pytest
import trio

import trio_extreme as te
from tests.support.grpc_nodes import KATE
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, running
from tests.support.starting_nodes import as_admin, as_kate, filled_cluster, filled_node, restart_with_new_disk

pytestmark = pytest.mark.usefixtures("autojump_clock")

NEW = "another"


async def change_password(node, connect):
    async with te.open_admin(node.settings, connect=connect) as admin:
        await admin.reset_password(KATE.login, NEW)
    # The node accepts the previous password for a moment.
    await trio.sleep(1)


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "password"
    path.write_text(KATE.password, encoding="utf-8")
    return path


def from_file(file, *addresses):
    url = f"esdb://{KATE.login}@{','.join(f'{host}:{port}' for host, port in addresses)}?tls=false"
    return te.Settings.from_env({"TRIO_EXTREME_URL": url, "TRIO_EXTREME_PASSWORD_FILE": str(file)})


async def test_a_listener_on_the_log_outlasts_a_new_call_long_after_the_change(file):
    types = []

    async def handle(event):
        types.append(event.type)
        await trio.lowlevel.checkpoint()

    async with filled_cluster() as cluster, as_admin(cluster.master, cluster.connect) as admin:
        await admin.update_metadata(te.ALL, acl=te.Acl(read=KATE.login))
        settings = from_file(file, *(node.settings.web_endpoint for node in cluster.nodes))
        async with te.open_connection(settings, connect=cluster.connect) as conn, running(listen(conn, handle, te.ALL)):
            await trio.sleep(5)
            file.write_text(NEW, encoding="utf-8")
            await change_password(cluster.master, cluster.connect)
            # The session forgets the server's features if a node leaves.
            cluster.kill(cluster.replicas[0])
            await trio.sleep(60)
            cluster.master.faults.go_away()
            await trio.sleep(60)
            await admin.append("s", te.NewEvent("Last"))
            await trio.sleep(5)
    assert types[-1] == "Last"


async def test_a_password_that_had_expired_before_a_restart_is_reported_after_it():
    async with filled_node() as node, as_kate(node, "proxy") as conn:
        await change_password(node, node.connect)
        with pytest.raises(te.NotAuthenticated):
            await conn.read_event("s", 0)
        for _ in range(2):
            node.faults.restart(2)
            await trio.sleep(600)
            with trio.fail_after(1.1), pytest.raises(te.NotAuthenticated):
                await conn.read_event("s", 0)
            with trio.fail_after(1.1), pytest.raises(te.NotAuthenticated):
                await listen(conn, Seen(), "s").run()


async def test_a_password_that_had_expired_unnoticed_is_reported_after_the_node_has_led_for_five_minutes():
    async with filled_node() as node, as_kate(node, "proxy") as conn:
        await change_password(node, node.connect)
        node.faults.restart()
        began = trio.current_time()
        with trio.fail_after(310), pytest.raises(te.NotAuthenticated):
            await listen(conn, Seen(), "s").run()
        assert trio.current_time() - began >= 300


async def test_a_writer_with_a_new_password_still_waits_for_a_node_with_a_new_disk(file):
    async with filled_node() as node:
        settings = from_file(file, ("proxy", node.http_port))
        async with te.open_connection(settings, connect=node.faults.proxy().connect) as conn:
            await change_password(node, node.connect)
            with pytest.raises(te.NotAuthenticated):
                await conn.append("s", new_events(1))
            file.write_text(NEW, encoding="utf-8")
            await conn.append("s", new_events(1))
            restart_with_new_disk(node, 8)
            await trio.sleep(2)
            assert (await conn.append("s", new_events(1))).last == 3
