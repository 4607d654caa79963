import pytest

from tests.http2.peer import open_scene


@pytest.fixture
async def scene(autojump_clock):
    async with open_scene() as scene:
        yield scene
