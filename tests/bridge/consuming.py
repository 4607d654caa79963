"""A persistent subscription with five events."""

import pytest

from tests.support.bridge_apis import write

ALL_FIVE = [0, 1, 2, 3, 4]


@pytest.fixture
def settings(settings):
    write(settings, 5, group=True)
    return settings


def consume(conn, **options):
    return conn.subscribe_persistent("people", "group", **options)
