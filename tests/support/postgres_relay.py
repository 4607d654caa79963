"""A relay for PostgreSQL on loopback. It counts round trips and cuts connections, even if they are encrypted."""

import selectors
import socket
import threading
from contextlib import ExitStack, contextmanager, suppress
from enum import Enum, auto
from urllib.parse import urlsplit

READY_FOR_QUERY = b"Z\0\0\0\5"


class Cut(Enum):
    """The moment of a round trip at which its connection ends."""

    BEFORE_REQUEST = auto()
    IN_REQUEST = auto()
    BEFORE_ANSWER = auto()
    IN_ANSWER = auto()


class Relay:
    """A round trip begins with each request that follows an answer. A connection counts once it has sent `marker`."""

    def __init__(self, marker=b""):
        self._marker = marker
        self.dsn = None
        self.round_trips = 0
        #: The round trip and the moment of a cut that has not happened yet.
        self.planned_cut = None
        #: The next request with these bytes is never passed on, and its connection stays open.
        self.swallowed = None

    def cut_after(self, round_trips, moment):
        self.planned_cut = self.round_trips + round_trips + 1, moment

    def carry(self, client, server):
        is_answered = True
        counts = False
        for source, data in _chunks(client, server):
            is_request = source is client
            target = server if is_request else client
            counts = counts or self._marker in data
            self.round_trips += counts and is_request and is_answered
            is_answered = not is_request
            before, inside = (Cut.BEFORE_REQUEST, Cut.IN_REQUEST) if is_request else (Cut.BEFORE_ANSWER, Cut.IN_ANSWER)
            if (cut := self.planned_cut) in [(self.round_trips, before), (self.round_trips, inside)]:
                self.planned_cut = None
                if cut[1] is inside:
                    target.sendall(data[:-1])
                return
            if is_request and self.swallowed and self.swallowed in data:
                self.swallowed = None
            else:
                target.sendall(data)


class TlsTerminator:
    """Ends TLS in front of the server, and fills each record to its limit of 16 KiB."""

    def __init__(self, context):
        self.dsn = None
        self._context = context

    def carry(self, plain, server):
        # The request for TLS.
        plain.recv(8)
        plain.sendall(b"S")
        answer = b""
        with self._context.wrap_socket(plain, server_side=True) as client:
            for source, data in _chunks(client, server):
                if source is client:
                    server.sendall(data)
                    continue
                answer += data
                # Short answers include those of the login and of a Flush, which lack the final message.
                if len(answer) < 1000 or answer[:-1].endswith(READY_FOR_QUERY):
                    client.sendall(answer)
                    answer = b""


def _chunks(*sockets):
    with selectors.DefaultSelector() as selector:
        for each in sockets:
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            selector.register(each, selectors.EVENT_READ)
        while True:
            for key, _ in selector.select():
                if not (data := key.fileobj.recv(2**16)):
                    return
                yield key.fileobj, data


@contextmanager
def relaying(dsn, relay=None):
    """Yield a relay, whose `dsn` leads to this database. Close its connections before the block ends."""

    def serve(client):
        with suppress(OSError), client, socket.create_connection(("127.0.0.1", port)) as server:
            relay.carry(client, server)

    def accept():
        with ExitStack() as threads, suppress(OSError):
            while True:
                thread = threading.Thread(target=serve, args=[listener.accept()[0]])
                thread.start()
                threads.callback(thread.join)

    relay = relay or Relay()
    port = urlsplit(dsn).port
    with socket.create_server(("127.0.0.1", 0)) as listener:
        relay.dsn = dsn.replace(f":{port}/", f":{listener.getsockname()[1]}/")
        acceptor = threading.Thread(target=accept)
        acceptor.start()
        try:
            yield relay
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            acceptor.join()
