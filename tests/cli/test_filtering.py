"""`--filter-streams` and `--filter-types`, on a server that filters and on one that does not."""

import pytest

from trio_extreme import NewEvent

FILTERED_BY_CLIENT = "the server is older than 20.6 and does not filter: all events are sent and filtered here"


CASES = {
    "streams by prefix": (["--filter-streams", "customer-"], "c0 c1 c2 "),
    "streams by prefixes": (["--filter-streams", "order-1, customer-1"], "p1 s1 c1 "),
    "streams by expression": (["--filter-streams", "/-[12]$/"], "p1 s1 c1 p2 s2 c2 "),
    "types by prefix": (["--filter-types", "OrderS"], "s0 s1 s2 "),
    "types by expression": (["--filter-types", "/(Placed|Created)$/"], "p0 c0 p1 c1 p2 c2 "),
    "no system events": (["--filter-types", "/^[^$]/"], "p0 s0 c0 p1 s1 c1 p2 s2 c2 "),
    "backwards": (["--filter-types", "OrderS", "--backwards"], "s2 s1 s0 "),
    "with --count": (["--filter-types", "OrderS", "--count", "2"], "s0 s1 "),
    "from the end": (["--filter-types", "OrderS", "--from", "-2"], "s1 s2 "),
    "with --types": (["--filter-streams", "order-", "--types", "*Placed"], "p0 p1 p2 "),
    "with --types and --count": (["--filter-streams", "order-", "--types", "*Placed", "--count", "2"], "p0 p1 "),
    "none": (["--filter-streams", "none"], ""),
}


@pytest.fixture
def on_log(admin, server):
    """Run a command on a log with orders and customers."""

    async def fill(conn):
        for n in range(3):
            await conn.append(f"order-{n}", [NewEvent("OrderPlaced", b"p%d" % n), NewEvent("OrderShipped", b"s%d" % n)])
            await conn.append(f"customer-{n}", NewEvent("CustomerCreated", b"c%d" % n))

    server.call(fill)
    return lambda *arguments: admin(*arguments, "$all", "--format", "%d ")


@pytest.fixture(params=["4.1.1", "20.10"])
def server_options(request):
    return {"version": request.param}


@pytest.mark.parametrize("case", CASES)
def test_read_prints_the_filtered_events(on_log, case):
    options, expected = CASES[case]
    result = on_log("read", *options)
    assert (result.code, result.out) == (0, expected)
    assert result.err.strip() in ("", FILTERED_BY_CLIENT)


@pytest.mark.parametrize("case", ["streams by prefixes", "types by expression", "with --types"])
def test_watch_prints_the_filtered_events(on_log, case):
    options, expected = CASES[case]
    result = on_log("watch", "--from", "start", "--exit-at-end", *options)
    assert (result.code, result.out) == (0, expected)
    lines = [line for line in result.err.splitlines() if line != FILTERED_BY_CLIENT]
    assert lines[0].startswith("watching $all")
    assert lines[1:] == ["caught up; new events follow as they are written"]


@pytest.mark.parametrize("command", ["read", "watch --from start"])
def test_an_invalid_expression_is_named(on_log, server_options, command):
    result = on_log(command, "--filter-types", "/a(/")
    if server_options["version"] == "4.1.1":
        result.assert_fails(2, "Error: regex: Python cannot compile 'a('")
    else:
        hint = "Try: the same command with another expression"
        result.assert_fails(1, "Error: the server cannot read the regular expression 'a(': ", hint)
