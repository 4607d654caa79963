"""A gRPC server with scripted answers."""

from typing import NamedTuple

import h2.events
import h2.exceptions
import trio
from h2.errors import ErrorCodes

from tests.support.http2_peer import GRPC, Peer, message
from trio_extreme.embedded.network.memory import memory_connection
from trio_extreme.grpc.calls import PREFIX, Status
from trio_extreme.grpc.messages import METHODS

NAMES = {method.path: name for name, method in METHODS.items()}
SILENCE, RESET, REFUSED = "silence", "reset", "refused"


class Answer(NamedTuple):
    """The encoded messages of a call and its end, or with `http_status` the answer of a proxy."""

    bodies: tuple = ()
    status: str = "OK"
    details: str = ""
    trailers: tuple = ()
    http_status: int = 200


def answer_with(method, **fields):
    return Answer((METHODS[method].response(**fields).SerializeToString(),))


class GrpcServer:
    """Answers each method with its entry in `answers`. It has no other methods, and no web interface."""

    def __init__(self, nursery, answers):
        self._nursery = nursery
        self.answers = answers
        #: The method and the decoded message of each call, except for gossip.
        self.requests = []

    async def connect(self, host, port):
        await trio.lowlevel.checkpoint()
        ours, theirs = memory_connection()
        self._nursery.start_soon(self._serve, theirs)
        return ours

    async def _serve(self, stream):
        async with stream:
            try:
                await _AnsweringPeer(stream, self).run()
            except h2.exceptions.ProtocolError:
                return


class _AnsweringPeer(Peer):
    def __init__(self, stream, server):
        super().__init__(stream, {})
        self._server = server

    def _note(self, event):
        super()._note(event)
        if not isinstance(event, h2.events.StreamEnded):
            return
        number = event.stream_id
        name = NAMES[self.headers[number][":path"]]
        if name != "Gossip/Read":
            self._server.requests.append((name, METHODS[name].request.FromString(self.bodies[number][PREFIX.size :])))
        answer = self._server.answers.get(name, Answer(status="UNIMPLEMENTED"))
        if answer in (RESET, REFUSED):
            self.h2.reset_stream(number, ErrorCodes.INTERNAL_ERROR if answer == RESET else ErrorCodes.REFUSED_STREAM)
        elif answer != SILENCE:
            self._answer(number, answer)

    def _answer(self, number, answer):
        if answer.http_status != 200:
            self.h2.send_headers(number, [(":status", str(answer.http_status))], end_stream=True)
            return
        self.h2.send_headers(number, GRPC)
        for body in answer.bodies:
            self.h2.send_data(number, message(body))
        status = [("grpc-status", str(Status[answer.status].value)), ("grpc-message", answer.details)]
        self.h2.send_headers(number, [*status, *answer.trailers], end_stream=True)
