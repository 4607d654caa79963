"""Commands are tested over both protocols, without the cache and with it."""

import pytest

from tests.support.accounts import accounts_on

RARELY = ["3.9.4", "5.0.11", "20.10", "23.10"]


@pytest.fixture(params=["4.1.1", "26.1", *(pytest.param(each, marks=pytest.mark.long) for each in RARELY)])
def version(request):
    return request.param


@pytest.fixture(params=[{}, pytest.param({"cache_size": 1000}, marks=pytest.mark.slow)], ids=["plain", "cached"])
def options(request):
    return request.param


@pytest.fixture
def accounts(conn, options):
    return accounts_on(conn, **options)
