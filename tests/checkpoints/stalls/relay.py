"""A relay that follows PostgreSQL's protocol, and goes silent at one step."""

import re
import socket
import threading
import time
from collections import defaultdict
from contextlib import suppress

from tests.checkpoints.stalls.scenarios import Step


def in_thread(function, *args):
    threading.Thread(target=function, args=args, daemon=True).start()


class Relay:
    def __init__(self, scenario, target_port):
        self.target_port = target_port
        self.scenario = scenario
        self.door = socket.create_server(("127.0.0.1", 0))
        self.port = self.door.getsockname()[1]
        self.phase = "start"
        self.links = []
        self.steps = []
        self.visitors = defaultdict(list)
        self.failed_at = None
        self.lock = threading.Lock()

    def serve(self):
        while True:
            link = Link(self, self.door.accept()[0])
            with self.lock:
                self.links.append(link)
                if not (self.failed_at and self.scenario.scope == "all" and self.scenario.rescuer != "self"):
                    link.start()

    def fails_at(self, link, message):
        """Note a step. Begin the silence and return True if it is that of the scenario."""
        place = (self.phase, message, link.statement, link.previous_statement)
        with self.lock:
            if self.failed_at or link in self.visitors[place]:
                return False
            self.visitors[place].append(link)
            self.steps.append(Step(*place, len(self.visitors[place])))
            if self.steps[-1] != self.scenario.step:
                return False
            self.failed_at = time.monotonic()
            for each in self.links if self.scenario.scope == "all" else [link]:
                each.silent = {"up": ">", "down": "<"}.get(self.scenario.silence, "<>")
                if self.scenario.silence == "reset":
                    with suppress(OSError):
                        each.client.shutdown(socket.SHUT_RDWR)
            return True


class Link:
    """One connection. In a silent direction, neither data nor the end of the connection gets through."""

    def __init__(self, relay, client):
        self.relay = relay
        self.client = client
        self.silent = ""
        self.previous_kind = ""
        self.previous_statement = ""
        self.statement = "login"
        self.prepared = {}

    def start(self):
        self.server = socket.create_connection(("127.0.0.1", self.relay.target_port))
        in_thread(self.forward, ">", self.client, self.server)
        in_thread(self.forward, "<", self.server, self.client)

    def forward(self, direction, source, target):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # The client's first message has no letter.
        letter = int(direction == "<")
        buffer = b""
        with suppress(OSError):
            while direction not in self.silent and (data := source.recv(2**16)):
                buffer += data
                passed = b""
                while len(buffer) >= 5 and len(buffer) >= (size := letter + int.from_bytes(buffer[letter:][:4])):
                    message = buffer[:size]
                    buffer = buffer[size:]
                    name = self.name_of(direction, chr(message[0]) if letter else "0", message[5:])
                    letter = 1
                    if name and self.relay.fails_at(self, name) and self.relay.scenario.silence == "half":
                        passed += message[: size // 2]
                    if direction not in self.silent:
                        passed += message
                target.sendall(passed)
        if direction not in self.silent:
            with suppress(OSError):
                target.shutdown(socket.SHUT_WR)

    def name_of(self, direction, kind, body):
        if direction == "<":
            # The client waits alike before the other messages of an answer.
            return "<" + kind if kind in "RGEZ" else None
        first, second, *_ = *body.split(b"\0"), b""
        if kind == "P":
            self.prepared[first] = second
        if kind in "QP" or (kind == "B" and self.previous_kind != "P"):
            sql = {"Q": first, "P": second, "B": self.prepared.get(second, b"")}[kind].decode()
            self.previous_statement = self.statement
            self.statement = " ".join(re.sub(r"/\*.*?\*/|'[^']*'|-?\w*\d\w*", "", sql).split())[:60]
        name = f">{self.previous_kind}{kind}"
        self.previous_kind = kind
        return name
