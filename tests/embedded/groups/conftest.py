import pytest

from tests.embedded.raw_client import Server


@pytest.fixture
def version():
    return "4.1.1"


@pytest.fixture
def server(version):
    return Server(version)
