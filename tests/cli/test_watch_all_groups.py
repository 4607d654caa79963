"""`trio-extreme watch '$all' --group`."""

import trio

from trio_extreme import ALL, START, Filter, PersistentSettings, open_connection


def test_a_group_on_all_is_consumed(cli, start_server):
    async def create_group():
        async with open_connection(url) as conn:
            settings = PersistentSettings(start_from=START)
            await conn.create_persistent(ALL, "billing", settings, filter=Filter.by_stream("order-"))

    url = f"esdb://admin:changeit@127.0.0.1:{start_server(version='23.10').http_port}?tls=false"
    for stream in ("order-1", "people", "order-2"):
        cli("append", stream, "Written", "--url", url)
    trio.run(create_group)
    lines = cli("watch $all --group billing --count 2 --url", url).json_lines()
    assert [line["stream"] for line in lines] == ["order-1", "order-2"]
    assert all(line["position"].startswith("C:") for line in lines)


def test_over_tcp_the_remedy_is_grpc(admin):
    admin("watch $all --group billing").assert_fails(1, "only over gRPC")
