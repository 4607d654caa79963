"""A projection that emits invoices, and the steps of a move with it."""

from tests.support.copying import read
from trio_extreme import NewEvent, open_admin
from trio_extreme.admin.operation import Operation
from trio_extreme.admin.requests import AdminRequest


def query(code="emit('invoices', 'Invoice', e.body)", source="fromCategory('order')"):
    """Return a query that adds up the orders, and runs this code for each."""
    return f"{source}.when({{$init: () => ({{total: 0}}), Placed: (s, e) => {{ s.total += e.body.n; {code}; }}}})"


def admin_of(node):
    return open_admin(node.connection_string, connect=node.connect)


async def deploy(node, text=None, name="p"):
    async with admin_of(node) as admin:
        await admin.ensure_projection(name, text or query(), emit=True, reset=False, watch=0)
    await node.wait_for_projections()


async def create_by_http(node, name, text, parameters):
    """Create a projection with options that `Admin` does not have."""
    request = AdminRequest("creating", "POST", f"/projections/continuous?name={name}&{parameters}", text)
    async with admin_of(node) as admin:
        await admin._sender.send(
            Operation(request, lambda web: web.send(request), lambda grpc: grpc.web.send(request)), None
        )
    await node.wait_for_projections()


async def reset(node, name="p"):
    async with admin_of(node) as admin:
        await admin.reset_projection(name)
    await node.wait_for_projections()


async def place(conn, node, stream, *numbers):
    await conn.append(stream, [NewEvent.json("Placed", {"n": n}) for n in numbers])
    await node.wait_for_projections()


async def start(servers, text=None):
    """Give the old server the projection, and the orders 1 to 4."""
    await place(servers.old, servers.old_node, "order-1", 1, 2)
    await place(servers.old, servers.old_node, "order-2", 3, 4)
    await deploy(servers.old_node, text)


async def move(servers, text=None, **options):
    await servers.copy(**options)
    await deploy(servers.new_node, text)
    await servers.cut_over(**options)


async def amounts(conn, stream="invoices"):
    return [event.json()["n"] for event in await read(conn, stream) if event.type in ("Placed", "Invoice")]


async def check(servers, **options):
    """Return the differences by stream. What could not be compared is in the notices."""
    servers.notices.clear()
    return {one.stream: one.text for one in await servers.differences(on_notice=servers.notices.append, **options)}
