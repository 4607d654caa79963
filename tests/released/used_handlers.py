"""Has a release pickle `Handlers` that have handled an event: `python -m tests.released.used_handlers VERSION`.

Such an object remembers the event types that it has met, in objects of internal classes, which a new one lacks.
"""

import os
import pickle
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from tests.released.pickles import PICKLES, Lent, handle
from tests.released.programs import ROOT, extract
from trio_extreme import EventTypes, Handlers
from trio_extreme.testing import recorded

WRAPPED = recorded("Envelope", {"member": "ana"})


class Unwrapping(EventTypes):
    def decode(self, event):
        return Lent(**event.json()) if event.type == WRAPPED.type else super().decode(event)


def pickle_of(release):
    return Path(PICKLES, f"{release}-used-handlers.pickle")


def write(release):
    handlers = Handlers(Unwrapping(Lent))
    handlers.on(Lent)(handle)
    trio.run(handlers, WRAPPED)
    with pickle_of(release).open("xb") as file:
        pickle.dump(handlers, file)


def main(release):
    with TemporaryDirectory() as package:
        extract(release, ["trio_extreme"], package)
        # Python looks in the current folder first, so the child finds that package and today's tests.
        command = [sys.executable, "-c", f"from tests.released.used_handlers import write; write({release!r})"]
        subprocess.run(command, cwd=package, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=True)


if __name__ == "__main__":
    main(sys.argv[1])
