import pytest

from tests.embedded.talk import Desk


@pytest.fixture
def version():
    return "4.1.1"


@pytest.fixture
def server(version):
    return Desk(version)
