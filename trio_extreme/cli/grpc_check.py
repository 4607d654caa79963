"""The step of `doctor` that finds out who answers on a gRPC port: the server, a proxy, or something without HTTP/2."""

from collections.abc import Awaitable, Callable

import trio

from trio_extreme.errors import ConnectionLost
from trio_extreme.grpc.calls import CallFailed, NoHttp2, Status
from trio_extreme.grpc.channel import Channel
from trio_extreme.grpc.client_call import ClientCall
from trio_extreme.grpc.messages import shared
from trio_extreme.grpc.node import SILENT_GOSSIP

_NEEDS_CREDENTIALS = (Status.UNAUTHENTICATED, Status.PERMISSION_DENIED)
_NO_ANSWER = (
    "a proxy needs HTTP/2 on this port, and a port with TLS needs tls=true; servers speak gRPC since 20.6, and older "
    "ones need eventstore://"
)


async def check_grpc(
    open_stream: Callable[[], Awaitable[trio.abc.Stream]], authority: str, *, secure: bool, seconds: float
) -> str:
    """Make one anonymous call, and say who answered. Raises `ConnectionLost` with the remedy."""
    channel = Channel(await open_stream(), open_stream, authority, secure=secure)
    started = trio.current_time()
    call = channel.call("Gossip/Read", {})
    call.send(shared.Empty(), end=True)
    async with channel.running():
        with trio.move_on_after(seconds) as waiting:
            await _wait_for_end(call)
        lost = channel.error
        has_http2 = channel.bytes_received > 0
    if isinstance(lost, NoHttp2):
        raise ConnectionLost(str(lost))
    if waiting.cancelled_caught and has_http2:
        raise ConnectionLost(
            f"the peer speaks HTTP/2, but answers no call within {seconds:g} s: if it is a proxy, read its log. "
            f"{SILENT_GOSSIP}"
        )
    if waiting.cancelled_caught or lost is not None:
        raise ConnectionLost(f"{lost or f'no answer within {seconds:g} s'}: {_NO_ANSWER}")
    _check_answer(call)
    sender = call.headers.get("server", "Kestrel")
    # That is the web server inside Event Store.
    through = "" if sender == "Kestrel" else f" through {sender!r}"
    return f"the server speaks gRPC{through}, and answers in {(trio.current_time() - started) * 1000:.2f} ms"


async def _wait_for_end(call: ClientCall) -> None:
    ended = trio.Event()
    call.on_receive = lambda: call.is_done and ended.set()
    await ended.wait()


def _check_answer(call: ClientCall) -> None:
    error = call.error
    if error is None or (isinstance(error, CallFailed) and error.status in _NEEDS_CREDENTIALS):
        return
    if not isinstance(error, CallFailed):
        raise ConnectionLost(f"{error}: if the peer is a proxy, read its log")
    if error.http_status is None:
        sender = repr(error.server) if error.server else "the peer"
        raise ConnectionLost(f"{sender} answers with gRPC status {error.status}, {error.details[:200]!r}: read its log")
    if error.status == Status.UNAVAILABLE:
        raise ConnectionLost(f"{error}: a proxy answers, and cannot reach the server; check its backend and TLS there")
    raise ConnectionLost(f"{error}: a proxy or another program answers, and does not pass gRPC calls to the server")
