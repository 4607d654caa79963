"""Checks a server's version for the operations that older servers ignore, or reject without a reason.

A check that gets no answer fails: it never assumes that the server is new enough.
"""

from trio_extreme.admin.answers import read_version
from trio_extreme.admin.grpc import Grpc, NotOverGrpc
from trio_extreme.admin.http import Web
from trio_extreme.admin.operation import Operation
from trio_extreme.admin.requests import AdminRequest
from trio_extreme.errors import Unsupported
from trio_extreme.operations.base import Feature
lazy from trio_extreme.grpc.node import read_features


def require(feature: Feature, action: str) -> Operation[None]:
    """Return a read that raises `Unsupported` unless the server reports a version with this feature."""
    request = AdminRequest(f"{action}: asking for the server's version", "GET", "/info")
    since = tuple(map(int, feature.since.split(".")))

    async def over_http(web: Web) -> None:
        info = await web.submit(request)
        await web.read(request, info)
        version = read_version(info.status, info.body)
        if version is None or version < since:
            raise feature.missing()

    async def over_grpc(grpc: Grpc) -> None:
        try:
            found = await grpc.send_fields(request, "ServerFeatures/GetSupportedMethods", {})
        except NotOverGrpc as gap:
            if isinstance(gap.error, Unsupported):
                raise NotOverGrpc(feature.missing()) from None
            raise
        if not any(read_features(one).version >= since for one in found):
            raise feature.missing()

    return Operation(request, over_http, over_grpc)


def only_with(feature: Feature, operation: Operation[None]) -> Operation[None]:
    """Return an operation that first checks the version of the node that it is sent to."""
    check = require(feature, operation.request.action)

    async def over_http(web: Web) -> None:
        await check.over_http(web)
        await operation.over_http(web)

    async def over_grpc(grpc: Grpc) -> None:
        await check.over_grpc(grpc)
        await operation.over_grpc(grpc)

    return Operation(operation.request, over_http, over_grpc)
