"""What the tests of examples/shop share: its files, and its partners."""

import re
import threading
from collections import Counter, defaultdict
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.support.example_processes import ROOT


def read_shop(root):
    return {f"shop/{path.name}": path.read_text("utf-8") for path in sorted((root / "examples/shop").glob("*.py"))}


FILES = read_shop(ROOT)


def edited(source, *changes):
    """Return the source after the changes, each of which is a text or a pattern, and its replacement."""
    for old, new in changes:
        if isinstance(old, re.Pattern):
            source, count = old.subn(new, source)
            assert count, old
        else:
            assert old in source, old
            source = source.replace(old, new)
    return source


def edited_files(files, *changes):
    """Return the files after the changes, each of which must apply to at least one file."""
    return dict(zip(files, edited("\0".join(files.values()), *changes).split("\0"), strict=True))


def save(folder, files):
    for name, source in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(source, "utf-8")


class Partners(ThreadingHTTPServer):
    """The mail service and the warehouse."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Request)
        self.url = f"http://127.0.0.1:{self.server_port}"
        #: By path, the number of requests with each idempotency key.
        self.received = defaultdict(Counter)

    def handle_error(self, *_):
        """Stay silent, because a killed replica resets its connections."""


class _Request(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.received[self.path][self.headers["Idempotency-Key"]] += 1
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


@contextmanager
def serving_partners():
    with Partners() as partners:
        thread = threading.Thread(target=partners.serve_forever, args=[0.05])
        thread.start()
        try:
            yield partners
        finally:
            partners.shutdown()
            thread.join()
