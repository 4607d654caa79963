"""`trio-extreme gossip`: show what each node of a cluster says about the others."""

from random import Random

import click

from trio_extreme.cli.shared.closed_pipe import ClosedPipe
from trio_extreme.cli.shared.errors import NO_CONNECTION, CommandFailed
from trio_extreme.cli.shared.options import json_option
from trio_extreme.cli.shared.output import notice, wants_json, write_result, write_text
from trio_extreme.cli.shared.target import PORT, Target
from trio_extreme.cli.shared.url_option import url_argument
from trio_extreme.client.transports import transport_for
from trio_extreme.engine.gossip import choose, is_usable
from trio_extreme.engine.nodes import Discovery
from trio_extreme.errors import TrioExtremeError
from trio_extreme.model.nodes import join_address
from trio_extreme.model.settings import Settings
from trio_extreme.net.transport import connect_tcp
from trio_extreme.net.waits import waiting_for

_EPILOG = """\
\b
  trio-extreme gossip eventstore+seeds://h1:2113,h2:2113
  trio-extreme gossip eventstore+dns://es.example.com
"""


@click.command(epilog=_EPILOG)
@json_option
@url_argument(ClosedPipe.SUCCEED)
async def gossip(target: Target) -> None:
    """Ask every node in the URL for the nodes of its cluster, and print what each says.

    If the URL names a single node, its web interface is asked, at http_host and http_port. A * marks the node to which
    a connection would be opened.
    """
    settings = as_cluster(target.settings)
    discovery = Discovery(settings, connect_tcp, Random(), transport_for(settings))  # noqa: S311 - the order in which nodes are asked
    answers = 0
    with waiting_for(f"the addresses of {settings.address}"):
        seeds = await discovery.seeds()
    for asked in sorted(seeds):
        try:
            with waiting_for(f"the gossip of {asked.seed}"):
                members = await discovery.ask(asked)
        except TrioExtremeError as error:
            notice(f"{asked.seed}: {error}")
            continue
        answers += 1
        best = choose(members, settings.mode, Random(0), tls=bool(settings.tls))  # noqa: S311 - always the same node
        if not wants_json():
            await write_text(f"{asked.seed} says:")
        for member in members:
            endpoints = {"tcp": member.plain, "secure_tcp": member.secure, "http": member.http}
            addresses = {name: where and join_address(*where) for name, where in endpoints.items()}
            keys = {"seed": str(asked.seed), "state": member.state, "alive": member.is_alive}
            keys |= {"usable": is_usable(member), **addresses, "chosen": member is best}
            state = member.state if member.is_alive else f"dead {member.state}"
            ports = "  ".join(f"{name.split('_')[0]} {where or '-'}" for name, where in addresses.items())
            words = f" {'*' if member is best else ' '} {state:<20} {ports}"
            await write_result(keys, words)
    if not answers:
        msg = f"no node of {settings.address} answers with gossip"
        hint = "trio-extreme doctor with the same URL; or trio-extreme serve, which starts a node here"
        raise CommandFailed(msg, hint, NO_CONNECTION)


def as_cluster(settings: Settings) -> Settings:
    """Return settings that ask for gossip, also if they name a single node."""
    if settings.is_cluster:
        return settings
    return settings.replace(host="localhost", port=PORT, nodes=[settings.web_endpoint])
