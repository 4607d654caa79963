import pytest

from tests.sessions.steps import PROTOCOLS


@pytest.fixture(params=PROTOCOLS)
def version(request):
    return request.param
