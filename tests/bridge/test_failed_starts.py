"""A block of `run_listeners` whose connection does not open."""

import pytest

from trio_extreme import ConnectFailed, Settings, blocking


def test_the_error_is_raised_once_and_is_not_logged_for_each_listener(caplog):
    async def refuse(host, port):
        raise ConnectionRefusedError

    conn = blocking.open_connection(Settings(first_attempts=1), connect=refuse)
    listeners = [blocking.FanoutListener(conn, stream, print) for stream in ("people", "orders")]
    with pytest.raises(ConnectFailed), blocking.run_listeners(*listeners):
        pytest.fail("it has begun")
    assert "also failed" not in caplog.text
