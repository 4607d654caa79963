import pytest

from tests.embedded.cluster.clustering import small_cluster


@pytest.fixture
async def cluster(autojump_clock):
    async with small_cluster() as cluster:
        yield cluster
