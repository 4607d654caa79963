"""`trio-extreme demo`: append commits as events, follow them while the node restarts, and check every byte."""

import os
from collections.abc import Callable
from functools import partial

import click
import trio

from trio_extreme.cli.shared.closed_pipe import ClosedPipe
from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.cli.shared.log import library_warnings
from trio_extreme.cli.shared.options import json_option
from trio_extreme.cli.shared.output import counted, notice, write_result
from trio_extreme.cli.shared.running import run
from trio_extreme.cli.shared.target import Target, connect
from trio_extreme.cli.shared.url_option import find_target, parse_url
from trio_extreme.cli.shared.version_option import version_option
from trio_extreme.client.connection import Connection
from trio_extreme.embedded import open_node
from trio_extreme.model.events import NewEvent
from trio_extreme.model.settings import Settings
from trio_extreme.net.nursery import open_plain_nursery

MAX_COMMITS = 100_000
"""Commits that are read without `--count`. All of them are kept in memory."""
LIVE_COMMITS = 200
"""Commits at most that are appended one by one while the stream is followed."""
BATCH = 500
RESTARTS = 3
EXAMPLES = 300
"""Made-up commits, if there is no repository."""

_EPILOG = """\
Keys of a JSON line, one for each step: step, events, seconds, ok (whether every byte
came back).
"""


@click.command(epilog=_EPILOG)
@click.argument("repo", default=".", type=click.Path(exists=True, file_okay=False))
@click.option(
    "--count", type=click.IntRange(min=1), help=f"Take this many of the newest commits; default: {MAX_COMMITS:,}."
)
@version_option("The server that the embedded node imitates: see `trio-extreme serve --help`.")
@json_option
@click.option(
    "--url",
    "settings",
    type=parse_url,
    metavar="URL",
    help="Use this server and no embedded node. TRIO_EXTREME_URL is ignored, because the stream stays there.",
)
def demo(*, repo: str, count: int | None, version: str, settings: Settings | None) -> int:
    """Append the commits of a git repository as events, follow them live, read them back, and check every byte.

    The last ones are appended while the stream is followed and the embedded node restarts. Outside of a repository, the
    demo makes up some commits.
    """
    target = find_target(settings) if settings else None
    return run(partial(_demo, repo, count, version, target), ClosedPipe.FINISH, target)


async def _demo(repo: str, count: int | None, version: str, target: Target | None) -> None:
    commits = await _read_commits(repo, count or MAX_COMMITS)
    if not commits:
        if repo != ".":
            msg = f"{repo} is not a git repository with commits, or git is not installed"
            raise CommandFailed(msg, "trio-extreme demo in a folder that is not a repository: it makes up commits")
        notice("there is no git repository here, so the commits are made up")
        commits = [b"author Pera\n\nChange number %d\n" % number for number in range(min(count or EXAMPLES, EXAMPLES))]
    stream = f"demo-{os.urandom(4).hex()}"
    if target is not None:
        async with connect(target) as conn:
            notice(f"{counted(len(commits), 'commit')} to stream {stream} at {target.address}")
            await _run_steps(conn, stream, commits, None)
        notice(f"the stream stays there: trio-extreme read {stream} --count 3{target.flag}")
        return
    async with open_node(version=version) as node, connect(Target(node.settings)) as conn:
        notice(f"{counted(len(commits), 'commit')} to an embedded node, Event Store {node.version}")
        await _run_steps(conn, stream, commits, partial(node.faults.restart, 0.05))


async def _read_commits(folder: str, count: int) -> list[bytes]:
    """Return the newest commits as git stores them, oldest first, or an empty list if git cannot read them."""
    git = partial(trio.run_process, capture_stdout=True, capture_stderr=True, check=False)
    try:
        ids = await git(["git", "-C", folder, "rev-list", "--reverse", f"--max-count={count}", "HEAD"])
        if ids.returncode:
            return []
        found = (await git(["git", "-C", folder, "cat-file", "--batch"], stdin=ids.stdout)).stdout
    except FileNotFoundError:
        return []
    commits, at = [], 0
    while at < len(found):
        # `ID commit SIZE`, a line end, the bytes, and another line end.
        start = found.index(b"\n", at) + 1
        at = start + int(found[at:start].split()[2]) + 1
        commits.append(found[start : at - 1])
    return commits


async def _run_steps(conn: Connection, stream: str, commits: list[bytes], restart: Callable[[], None] | None) -> None:
    """Follow the stream while the commits are appended, and read it. Other events than these raise `CommandFailed`."""
    live = min(LIVE_COMMITS, (len(commits) + 1) // 2)

    async def append() -> None:
        stored = [NewEvent("Committed", commit) for commit in commits[:-live]]
        for start in range(0, len(stored), BATCH):
            await conn.append(stream, stored[start : start + BATCH])
        for number, commit in enumerate(commits[-live:]):
            if restart and number % (live // RESTARTS + 1) == 0:
                restart()
            await conn.append(stream, NewEvent("Committed", commit))

    async def follow() -> list[bytes]:
        async with conn.subscribe(stream) as events, open_plain_nursery() as nursery:
            nursery.start_soon(append)
            return [(await anext(events)).data for _ in commits]

    async def read() -> list[bytes]:
        return [event.data async for event in conn.read_stream(stream)]

    followed = "followed while the node restarted" if restart else "followed"
    for name, step in {followed: follow, "read": read}.items():
        started = trio.current_time()
        with library_warnings(shown=False):
            ok = await step() == commits
        seconds = trio.current_time() - started
        keys = {"step": name, "events": len(commits), "seconds": round(seconds, 6), "ok": ok}
        words = f"{'ok' if ok else 'FAILED':<8} {counted(len(commits), 'commit')} {name}, in {seconds:.2f} s"
        await write_result(keys, words)
        if not ok:
            msg = f"other events were {name} than were appended"
            raise CommandFailed(msg, "the same command with --count 1, and report it with its output")
