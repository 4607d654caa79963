"""Only a program that names the logger for handlers' exceptions gets their messages, which may quote event data."""

import re
import subprocess
import sys

import pytest

PROGRAM = """
import logging, logging.config, sys

import trio
from trio_extreme import Listener, MemoryCheckpoints, NewEvent, Skip, open_connection, run_listeners
from trio_extreme.embedded import open_node

NAME = "trio_extreme.handler_errors"


class WithLevel(logging.Logger):
    def __init__(self, name):
        super().__init__(name, logging.INFO)


def quieten_all():
    for name in list(logging.root.manager.loggerDict):
        logging.getLogger(name).setLevel(logging.WARNING)


async def handle(event):
    raise ValueError(event.data)


async def main():
    async with open_node(port=None) as node, open_connection(node.settings, connect=node.connect) as conn:
        listener = Listener(conn, "payments", handle, checkpoints=MemoryCheckpoints(), on_error=Skip())
        async with run_listeners(listener):
            # The second step comes after a failure, which must not have created the logger.
            for step in sys.argv[1:]:
                exec(step)
                await listener.reached(await conn.append("payments", NewEvent("Paid", b"0000-1111")))


logging.basicConfig(stream=sys.stdout)
trio.run(main)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step", "is_on"),
    [
        ("quieten_all()", False),
        ("logging.setLoggerClass(WithLevel)", False),
        ("logging.getLogger(NAME)", False),
        ("logging.getLogger(NAME + '.child').setLevel(logging.ERROR)", False),
        ("logging.getLogger(NAME).setLevel(logging.ERROR)", True),
        ("logging.config.dictConfig({'version': 1, 'loggers': {NAME: {'level': 'ERROR'}}})", True),
    ],
)
def test_event_data_is_logged_only_on_request(step, is_on):
    log = subprocess.check_output([sys.executable, "-c", PROGRAM, step, step], text=True, timeout=60)
    assert "ValueError" in log
    assert log.count("0000-1111") == 2 * is_on


@pytest.mark.slow
def test_the_code_in_the_hint_turns_the_logger_on():
    log = subprocess.check_output([sys.executable, "-c", PROGRAM, "pass"], text=True, timeout=60)
    assert "0000-1111" not in log
    (code,) = re.findall(r"To log its exceptions, call (.+)", log)
    log = subprocess.check_output([sys.executable, "-c", PROGRAM, code], text=True, timeout=60)
    assert "0000-1111" in log
