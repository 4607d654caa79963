"""Fixtures for the tests of `translate` with versioned read models."""

import pytest

from tests.support.versions import Shop
from trio_extreme import NewEvent, blocking


@pytest.fixture
def shop(server, dsn):
    # The copy leaves these out, so all positions differ.
    server.append("noise", *[NewEvent("Noise", b"x" * 1000) for _ in range(20)])
    with blocking.open_connection(server.admin_url) as conn:
        shop = Shop(conn, dsn)
        shop.order(4)
        yield shop


@pytest.fixture
def translate(admin, server, target, shop):
    """A function that copies the orders to the target, and runs `translate`."""

    def run(*arguments, dsn=shop.dsn):
        assert admin("copy --cut-over --filter-streams orders-", server.admin_url, target.admin_url).code == 0
        return admin("translate", server.admin_url, target.admin_url, "--postgres", dsn, *arguments)

    return run
