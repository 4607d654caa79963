"""The service Operations: scavenges and other maintenance. A node ends with its block, so there is no `Shutdown`."""

from trio_extreme.embedded.cluster.states import State
from trio_extreme.embedded.grpc.calls import Call
from trio_extreme.embedded.grpc.core import Core, Handlers
from trio_extreme.embedded.grpc.errors import handler_failed
from trio_extreme.embedded.requests.acl import ADMINS, OPERATORS
from trio_extreme.grpc.calls import CallFailed, Status


async def start_scavenge(core: Core, call: Call) -> None:
    if not (await call.receive_only(ADMINS, OPERATORS)).HasField("options"):
        raise handler_failed()
    result = "Started" if core.service.scavenging.begin() else "InProgress"
    await call.send(scavenge_id=core.service.scavenging.id, scavenge_result=result)


async def stop_scavenge(core: Core, call: Call) -> None:
    options = (await call.receive_only(ADMINS, OPERATORS)).options
    scavenging = core.service.scavenging
    stopped = await scavenging.stop_by_id(options.scavenge_id)
    if stopped is None:
        running = {"scavenge_id": scavenging.id} if scavenging.is_running else {}
        raise CallFailed(Status.NOT_FOUND, "Scavenge id was invalid.", exception="scavenge-not-found", **running)
    await call.send(scavenge_id=stopped, scavenge_result="Stopped")


async def restart_groups(core: Core, call: Call) -> None:
    await call.receive_only(ADMINS, OPERATORS)
    # Followers have no groups.
    if core.service.state is State.MASTER:
        core.service.groups.restarts.begin()
    await call.send()


async def do_nothing(_core: Core, call: Call) -> None:
    await call.receive_only(ADMINS, OPERATORS)
    await call.send()


HANDLERS: Handlers = {
    "Operations/StartScavenge": start_scavenge,
    "Operations/StopScavenge": stop_scavenge,
    # The embedded node has no index files to merge, and chooses its masters by their logs.
    "Operations/MergeIndexes": do_nothing,
    "Operations/SetNodePriority": do_nothing,
    "Operations/RestartPersistentSubscriptions": restart_groups,
}
