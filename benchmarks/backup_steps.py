"""One command of `benchmarks.backups`, in a process of its own.

The last line on standard error has the seconds of processor time, without the imports, and the peak memory in bytes.
"""

import sys
import time
from importlib import import_module

from benchmarks.memory import peak_memory
from trio_extreme.cli import main


def _main() -> None:
    # The command line would import these while it is timed.
    for command in ("copy", "export", "import_", "verify"):
        import_module(f"trio_extreme.cli.{command}")
    began = time.process_time()
    try:
        main()
    finally:
        print(time.process_time() - began, peak_memory(), file=sys.stderr)


if __name__ == "__main__":
    _main()
