"""No extra is loaded before it is used. `nox -s extras` installs each alone."""

import subprocess
import sys

PACKAGES_OF_EXTRAS = {"click", "h2", "hpack", "opentelemetry", "psycopg", "pydantic", "quickjs", "rich"}

PLAIN_PROGRAM = """
import sys, trio
import trio_extreme.checkpoints, trio_extreme.messages, trio_extreme.testing
from trio_extreme import *
from trio_extreme.embedded import open_node

async def main():
    async with open_node(port=None, projections=True) as node:
        async with open_connection(node.settings, connect=node.connect) as conn:
            await conn.append("people", NewEvent.json("Born", {}))
            assert [event.json() async for event in conn.read_stream("people")] == [{}]

trio.run(main)
print(*{name.partition(".")[0] for name in sys.modules})
"""


def test_a_program_without_extras_loads_none():
    ran = subprocess.run([sys.executable, "-c", PLAIN_PROGRAM], capture_output=True, text=True, check=True)
    loaded = set(ran.stdout.split())
    assert "trio_extreme" in loaded
    assert loaded & PACKAGES_OF_EXTRAS == set()


def test_the_code_for_copies_is_loaded_when_it_is_used():
    program = (
        "import sys, trio_extreme as te; print('trio_extreme.copying' in sys.modules, 'open_copier' in dir(te), "
        "te.copying.open_copier is te.open_copier, hasattr(te, 'open_copy'))"
    )
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert ran.stdout.split() == ["False", "True", "True", "False"]
