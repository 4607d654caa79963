"""Opening TCP streams."""

import pytest
import trio

from trio_extreme.errors import InvalidArgument
from trio_extreme.net.transport import connect_tcp


@pytest.mark.parametrize("host", ["a..b", "x" * 64, "\u2100"])
async def test_invalid_host_is_refused(host):
    """The look-up refuses it with a ValueError, before anything is asked."""
    with trio.fail_after(10), pytest.raises(InvalidArgument, match=r"^host must be a valid name or address, not "):
        await connect_tcp(host, 1113)
