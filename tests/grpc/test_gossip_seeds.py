"""Servers list each gossip seed as a live member without an id, until a node advertises its address."""

import json
from contextlib import asynccontextmanager

import pytest
import trio

import trio_extreme as te
from tests.support import connection_uses as uses
from tests.support.grpc_nodes import KATE
from tests.support.starting_nodes import DENIED, USERS, as_kate, fill
from trio_extreme.embedded import open_cluster
from trio_extreme.embedded.cluster.gossip import encode_gossip
from trio_extreme.tcp.gossip import read_gossip

pytestmark = pytest.mark.usefixtures("autojump_clock")

SEED_HOST = "seed.invalid"


@asynccontextmanager
async def with_seeds():
    async with open_cluster(port=None, version="26.1", users=USERS, seed_host=SEED_HOST) as cluster:
        await fill(cluster.master, cluster.connect)
        yield cluster


@pytest.mark.parametrize("host", ["service.invalid", SEED_HOST])
async def test_real_refusals_are_prompt(host):
    async with with_seeds() as cluster, as_kate(cluster.master, "direct", cluster, host=host) as conn:
        for use in DENIED:
            assert await uses.seconds_until_denied(use, conn, None, "secret") <= 0.25
        with trio.fail_after(0.01), pytest.raises(te.NotAuthenticated):
            await conn.read_event("s", 0, credentials=te.Credentials(KATE.login, "wrong"))


async def test_a_node_that_is_reached_by_the_name_of_its_seed_does_not_look_cut_off(caplog):
    async with (
        with_seeds() as cluster,
        as_kate(cluster.master, "direct", cluster, host=SEED_HOST) as conn,
        conn.subscribe_live("s"),
    ):
        await trio.sleep(120)
    assert "no leader" not in caplog.text


async def test_the_gossip_of_the_web_interface_yields_only_nodes():
    async with with_seeds() as cluster:
        node = cluster.master
        document = encode_gossip(node.members(), node.endpoints, node.store.version)
    assert len(document["members"]) == 6
    states = [member.state for member in read_gossip(json.dumps(document).encode())]
    assert sorted(states) == ["Follower", "Follower", "Leader"]
