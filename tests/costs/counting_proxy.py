"""Counts the logins and the statements that reach a database."""

import socket
import sqlite3
import threading
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from unittest.mock import patch
from urllib.parse import urlsplit

STARTUP = (3).to_bytes(2, "big")
"""The major version of PostgreSQL's protocol. Requests for encryption or cancellation have another."""

QUERY, EXECUTE = b"Q", b"E"


@dataclass
class Counts:
    logins: int = 0
    statements: int = 0


@contextmanager
def counting_postgres(dsn):
    """Yield the counts, and the address of a proxy for the database."""

    def accept():
        with suppress(OSError):
            while True:
                client = listener.accept()[0]
                server = socket.create_connection((address.hostname, address.port))
                for each in client, server:
                    each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    sockets.append(each)
                start(_forward_requests, client, server, counts)
                start(_forward_responses, server, client)

    def start(function, *args):
        threads.append(threading.Thread(target=function, args=args))
        threads[-1].start()

    address, counts, sockets, threads = urlsplit(dsn), Counts(), [], []
    with socket.create_server(("127.0.0.1", 0)) as listener:
        start(accept)
        try:
            yield counts, dsn.replace(f":{address.port}/", f":{listener.getsockname()[1]}/")
        finally:
            _shut_down(listener)
            threads[0].join()
            _shut_down(*sockets)
            for thread in threads:
                thread.join()
            for each in sockets:
                each.close()


def _forward_requests(client, server, counts):
    has_started = False
    with suppress(OSError), client.makefile("rb") as file:
        # The messages up to the startup message have no type.
        while len(head := file.read(4 + has_started)) >= 4:
            body = file.read(int.from_bytes(head[-4:], "big") - 4)
            if has_started:
                counts.statements += head[:1] in (QUERY, EXECUTE)
            elif body.startswith(STARTUP):
                has_started = True
                counts.logins += 1
            server.sendall(head + body)
    _shut_down(server)


def _forward_responses(server, client):
    with suppress(OSError):
        while data := server.recv(65536):
            client.sendall(data)
    _shut_down(client)


def _shut_down(*sockets):
    for each in sockets:
        with suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)


@contextmanager
def counting_sqlite():
    """Yield a dict. The files that you add to it are counted."""

    def connect(path, *args, **options):
        connection = original(path, *args, **options)
        if (counts := files.get(str(path))) is not None:

            def count(_):
                counts.statements += 1

            counts.logins += 1
            connection.set_trace_callback(count)
        return connection

    files, original = {}, sqlite3.connect
    with patch("sqlite3.connect", connect):
        yield files
