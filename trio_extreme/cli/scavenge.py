"""`trio-extreme scavenge`: remove hidden events from each node, and wait until that is done."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from random import Random

import click

from trio_extreme.cli.moving.scavenging import scavenge_node
from trio_extreme.cli.shared.errors import NO_CONNECTION, NOT_ALLOWED, CommandFailed
from trio_extreme.cli.shared.explaining import explain
from trio_extreme.cli.shared.options import json_option
from trio_extreme.cli.shared.output import notice, report_change
from trio_extreme.cli.shared.target import Target, connect
from trio_extreme.cli.shared.url_option import url_option
from trio_extreme.client.transports import transport_for
from trio_extreme.engine.gossip import Member
from trio_extreme.engine.nodes import Discovery, locate
from trio_extreme.errors import ReadOnly, TrioExtremeError
from trio_extreme.model.nodes import join_address
from trio_extreme.model.settings import Settings
from trio_extreme.model.urls import StatedSeconds
from trio_extreme.net.transport import connect_tcp

_NO_TIMEOUT = StatedSeconds(1e9)
"""Servers up to 4.1 answer only at the end, which can take days."""
_ATTEMPTS = 120
"""Attempts to reach a node again. With the default delays they take about five minutes."""

_EPILOG = """\
\b
  trio-extreme scavenge --url esdb://admin@new:2113

Keys of a JSON line, one for each node that has finished: node, id (null on servers
that answer without one), space_saved (in bytes; it can be negative).
"""


@click.command(short_help="Remove deleted and expired events for good.", epilog=_EPILOG)
@json_option
@url_option
async def scavenge(target: Target) -> None:
    """Remove deleted, truncated and expired events from the log for good, and wait until the server has finished.

    In a cluster it visits each node, one after another. If a scavenge is running already, it waits for that one and
    then starts its own. It needs a member of $admins or $ops. Ctrl-C ends only the waiting: the node goes on.

    The last event of each stream stays in $all. To erase it, append a harmless event before you delete the stream.
    """
    async with connect(target):
        members = await _find_members(target.settings)
    if not members:
        await _visit(target)
        return
    missed = []
    # The leader comes last, so that a scavenge which fails everywhere does not burden it first.
    for member in sorted(members, key=lambda one: one.is_master):
        name = _name(member, target.settings)
        try:
            await _visit(replace(target, settings=_settings_of(member, target.settings)))
        except (CommandFailed, TrioExtremeError) as error:
            code, sentence, _ = explain(error, None)
            if code == NOT_ALLOWED or isinstance(error, ReadOnly):
                raise
            notice(f"node {name} is not scavenged: {sentence}")
            missed.append(name)
    if missed:
        msg = f"the scavenge has not finished on {len(missed)} of {len(members)} nodes: {', '.join(missed)}"
        raise CommandFailed(msg, "the same command again when all nodes are up, and can be reached from here")


async def _visit(node: Target) -> None:
    settings = node.settings
    attempts = _ATTEMPTS if settings.max_attempts is None else settings.max_attempts
    # In another mode, the connection could leave this node for the leader.
    settings = settings.replace(mode="any", operation_timeout=_NO_TIMEOUT, max_attempts=attempts)
    async with connect(replace(node, settings=settings), shows_log=True) as conn:
        done = await scavenge_node(conn, node.address, notice)
    saved = "" if done.space_saved is None else f", {done.space_saved:,} bytes saved"
    keys = {"node": node.address, "id": done.scavenge_id, "space_saved": done.space_saved}
    await report_change(keys, f"{node.address}: the scavenge has finished{saved}")


async def _find_members(settings: Settings) -> list[Member]:
    """Return the nodes of the cluster, or nothing for a single node: that may advertise an address of no use here."""
    discovery = Discovery(settings, connect_tcp, Random(), transport_for(settings))  # noqa: S311 - the order in which nodes are asked
    for seed in await discovery.seeds():
        with suppress(TrioExtremeError):
            # Managers of commercial clusters have no log.
            if members := [one for one in await discovery.ask(seed) if one.state != "Manager"]:
                return members if settings.is_cluster or len(members) > 1 else []
    if settings.is_cluster:
        raise CommandFailed(f"no node of {settings.address} lists the others", "the same command again", NO_CONNECTION)
    notice(f"no gossip was found for {settings.address}: if it is part of a cluster, the other nodes are not scavenged")
    return []


def _name(member: Member, settings: Settings) -> str:
    endpoint = member.endpoint(tls=bool(settings.tls)) or member.http
    return join_address(*endpoint) if endpoint else "without an address"


def _settings_of(member: Member, cluster: Settings) -> Settings:
    """Return the settings that lead to one node. Raises `CommandFailed` if there is no way to it."""
    endpoint = member.endpoint(tls=bool(cluster.tls))
    if not member.is_alive or endpoint is None:
        raise CommandFailed("it has no port for this kind of URL" if member.is_alive else "it is down")
    address = locate(cluster, endpoint, is_master=member.is_master).address
    return cluster.replace(host=address.host, port=address.port, tls_server_name=address.name, nodes=(), cluster_dns="")
