import pytest

from trio_extreme.embedded import VERSIONS

OTHERS = [pytest.param(version, marks=pytest.mark.long) for version in [*VERSIONS, "26.1"] if version != "4.1.1"]


@pytest.fixture(params=["4.1.1", *OTHERS])
def version(request):
    """Use one server by default, because tests/client/test_versions.py checks the differences between all of them."""
    return request.param
