"""The service Operations: scavenges and other maintenance."""

from __future__ import annotations

from functools import partial
from typing import Any

from trio_extreme.embedded.grpc.calls import Call, CallFailed, Methods, Status, thrown
from trio_extreme.embedded.grpc.core import Core
from trio_extreme.embedded.requests.acl import ADMINS, OPERATORS
from trio_extreme.grpc.messages import operations as messages, shared

_Result = messages.ScavengeResp.ScavengeResult


class Operations:
    """The methods of the service. A node ends with its block, so there is no `Shutdown`."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._scavenging = core.service.scavenging
        self.methods: Methods = {
            "StartScavenge": self.start_scavenge,
            "StopScavenge": self.stop_scavenge,
            # The embedded node has no index files to merge, and chooses its masters by their logs.
            "MergeIndexes": partial(self._acknowledge, shared.Empty),
            "SetNodePriority": partial(self._acknowledge, messages.SetNodePriorityReq),
            "RestartPersistentSubscriptions": self.restart_groups,
        }

    async def start_scavenge(self, call: Call) -> None:
        """Start a scavenge, unless one is running."""
        request = await call.receive_only(messages.StartScavengeReq)
        self._core.require_role(call, ADMINS, OPERATORS)
        if not request.HasField("options"):
            raise thrown()
        is_new = self._scavenging.begin()
        result = _Result.Value("Started" if is_new else "InProgress")
        await call.send(messages.ScavengeResp(scavenge_id=self._scavenging.id, scavenge_result=result))

    async def stop_scavenge(self, call: Call) -> None:
        """Stop the scavenge of this id."""
        options = (await call.receive_only(messages.StopScavengeReq)).options
        self._core.require_role(call, ADMINS, OPERATORS)
        if not self._scavenging.is_running or options.scavenge_id != self._scavenging.id:
            raise CallFailed(Status.NOT_FOUND, "Scavenge id was invalid.", exception="scavenge-not-found")
        self._scavenging.stop()
        await call.send(
            messages.ScavengeResp(scavenge_id=options.scavenge_id, scavenge_result=_Result.Value("Stopped"))
        )

    async def restart_groups(self, call: Call) -> None:
        """Reload all groups from storage, and drop their consumers."""
        await call.receive_only(shared.Empty)
        self._core.require_role(call, ADMINS, OPERATORS)
        self._core.restart_groups()
        await call.send(shared.Empty())

    async def _acknowledge(self, kind: Any, call: Call) -> None:
        await call.receive_only(kind)
        self._core.require_role(call, ADMINS, OPERATORS)
        await call.send(shared.Empty())
