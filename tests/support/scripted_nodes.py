"""Scripted nodes of a cluster: their names, their gossip and their answers."""

import json
import socket
from contextlib import suppress

import trio
import trio.testing

from tests.engine.scripting import NOT_AUTHENTICATED, WRITE, answering_ping
from tests.support.kinds import NO_STREAM_YET
from tests.support.peer import Peer
from tests.support.service_user import SERVICE
from trio_extreme import Settings
from trio_extreme.engine.gossip import MAX_GOSSIP
from trio_extreme.messages import Command
from trio_extreme.wire import schema


def answer_no_stream(peer, request):
    peer.reply(request, NO_STREAM_YET[1])


_HEAD = "HTTP/1.1 {} X\r\ncontent-length: {}\r\n{}\r\n"


def gossip(*members):
    """A document, of (state, host, port) and whether it is alive."""
    listed = [
        {"state": state, "isAlive": (*rest, True)[0], "externalTcpIp": host, "externalTcpPort": port}
        for state, host, port, *rest in members
    ]
    return json.dumps({"members": listed, "serverIp": "x", "serverPort": 1}).encode()


def answer(body, status=200, headers=""):
    return _HEAD.format(status, len(body), headers).encode() + body


THREE = gossip(("Slave", "n1", 1113), ("Master", "n2", 1113), ("Slave", "n3", 1113))


class Web:
    """A network of seeds with scripted answers, and of nodes that accept connections."""

    def __init__(self, nursery, seeds, nodes=None):
        self._nursery = nursery
        #: The answer of each seed: bytes, an error instead of a connection, or None for silence.
        self.seeds = seeds
        #: A peer, or an error.
        self.nodes = nodes or {}
        self.log = []

    async def connect(self, host, port):
        await trio.lowlevel.checkpoint()
        self.log.append(host)
        outcome = self.nodes.get(host, self.seeds.get(host, OSError(f"no {host}")))
        if isinstance(outcome, list):
            outcome = outcome.pop(0) if len(outcome) > 1 else outcome[0]
        if isinstance(outcome, Exception):
            raise outcome
        if isinstance(outcome, Peer):
            return outcome.stream
        ours, theirs = trio.testing.memory_stream_pair()
        self._nursery.start_soon(self._serve, theirs, outcome)
        return ours

    async def _serve(self, stream, outcome):
        async with stream:
            with suppress(trio.BrokenResourceError):
                await stream.receive_some()
                if outcome is None:
                    await trio.sleep_forever()
                await stream.send_all(outcome)


HOSTILE = {
    "refused": (OSError("[Errno 111] Connection refused"), "nothing accepts connections there ([Errno 111]"),
    "hangs": (None, "no answer within 1 s (gossip_timeout); up to 5.0, a single node needs the option Gossip"),
    "500": (answer(b"oops", 500), "it answers 500 to /gossip"),
    "all addresses": (answer(gossip(("Master", "0.0.0.0", 1113))), "says that it is at 0.0.0.0"),  # noqa: S104
    "all IPv6": (answer(gossip(("Master", "::", 1113))), "the node says that it is at ::"),
    "401": (answer(b"", 401), "it is not open to everybody"),
    "redirect": (answer(b"", 302, "location: http://elsewhere/\r\n"), "which was not followed"),
    "half": (answer(THREE)[:-100], "in the middle of its HTTP answer"),
    "half a JSON": (answer(THREE[:-100]), "the answer is not valid JSON"),
    "50 MB": (_HEAD.format(200, 50_000_000, "").encode(), "the limit is 1,048,576"),
    "50 MB of unknown length": (b"HTTP/1.1 200 X\r\n\r\n" + b" " * (MAX_GOSSIP + 1), "the limit is 1,048,576"),
    "no HTTP": (b"\x16\x03\x01\x02\x00", "does not answer in HTTP"),
    "nothing": (b"", "without an HTTP answer"),
    "no members": (answer(b"{}"), "without a list of members"),
    "nobody": (answer(gossip(("Master", "n", 1113, False), ("Manager", "n", 1))), "1 Manager, 1 dead Master"),
    "no port": (answer(gossip(("Master", "n", 0))), "has an external TCP port"),
}


class Names(trio.abc.HostnameResolver):
    def __init__(self, *answers):
        self._answers = list(answers)

    async def getaddrinfo(self, host, port, *_, **__):
        await trio.lowlevel.checkpoint()
        answer = self._answers.pop(0) if len(self._answers) > 1 else self._answers[0]
        if answer is None:
            await trio.sleep_forever()
        if isinstance(answer, Exception):
            raise answer
        families = [(socket.AF_INET6 if ":" in address else socket.AF_INET, address) for address in answer]
        return [(family, socket.SOCK_STREAM, 6, "", (address, port)) for family, address in families]

    async def getnameinfo(self, *_):
        raise NotImplementedError  # Trio's interface requires the method, and the client never calls it.


def refusing():
    return answering_ping(NOT_AUTHENTICATED)


def not_master(host="", port=0, *, secure=False):
    info = schema.NotHandled.MasterInfo()
    if secure:
        info.external_secure_tcp_address, info.external_secure_tcp_port = host, port
    else:
        info.external_tcp_address, info.external_tcp_port = host, port
    refusal = schema.NotHandled(reason=2, additional_info=info.SerializeToString())
    return refusal.SerializeToString()


def refuse(peer, refusal, *commands):
    for command in commands or (WRITE,):
        peer.always(command, Command.NOT_HANDLED, refusal)
    return peer


def settings_of(cluster, **changes):
    nodes = [("127.0.0.1", node.http_port) for node in cluster.nodes]
    return Settings(**({"nodes": nodes, "username": SERVICE.login, "password": SERVICE.password} | changes))
