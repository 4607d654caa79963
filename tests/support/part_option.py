"""`pytest --part 2/5` runs about a fifth of the selected tests, so that a long suite can be run in several sittings.

A test's part depends only on its id. The parts therefore fit together on any machine, and after tests are added.
"""

from argparse import ArgumentTypeError
from hashlib import sha256


def parse_part(text):
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise ArgumentTypeError(f"there is no part {text}: the first number must be between 1 and the second")
    return number, count


def pytest_addoption(parser):
    parser.addoption("--part", type=parse_part, metavar="N/COUNT", help="run only one of COUNT parts of the tests")


def pytest_collection_modifyitems(config, items):
    if part := config.getoption("part"):
        number, count = part
        items[:] = [item for item in items if int(sha256(item.nodeid.encode()).hexdigest(), 16) % count == number - 1]
