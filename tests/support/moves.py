"""Moves between two nodes with the command line, and a comparison of them that does not use the check."""

import os
import re
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

import trio

from tests.cli.shell import TIMEOUT, run
from tests.support.copying import read
from tests.support.systems import needs_sh, require
from trio_extreme import START, PersistentSettings, ProjectionFaulted, open_admin, open_connection

_RECORDER = """#!/bin/sh
printf '%s\\0' "$@" > "$0.arguments"
cat > "$0.input"
"""

EAGER = PersistentSettings(resolve_link_tos=True, start_from=START, checkpoint_min_count=1, checkpoint_max_count=1)


def settle(server):
    """Wait for the projections of a server, faulted or not."""
    with suppress(ProjectionFaulted):
        trio.from_thread.run(server._node.wait_for_projections, trio_token=server._token)


class Move:
    """A copy or a restore from `old`. The passwords must be in the environment."""

    def __init__(self, way, old, new, folder, *, grpc=True):
        self.way, self.old, self.new, self._folder = way, old, new, Path(folder)
        self.urls = url_of(old, grpc=grpc, login="admin"), url_of(new, login="admin")
        self._backup = self._folder / "my backup.jsonl"

    def cut_over(self, *options):
        settle(self.old)
        if self.way == "copy":
            return run("copy --cut-over", *self.urls, *options)
        self._backup.write_text(run("export $all --url", self.urls[0]).out, "utf-8")
        return run("import --restore", self._backup, "--url", self.urls[1], *options)

    def mend(self, *options, deletes=False, allows_stopped=False):
        """Cut over, run the listed commands, and return them. With `deletes`, run the suggested deletions too.

        With `allows_stopped`, a run may fail because the target lacks the streams of a stopped projection.
        """
        steps = steps_of(self.cut_over(*options), allows_stopped=allows_stopped)
        for step in steps:
            settle(self.new)
            line = step.removeprefix("# unless it is the target's own: ") if deletes else step
            self.follow(line, allows_stopped=allows_stopped)
        settle(self.new)
        return steps

    def follow(self, step, *, allows_stopped=False):
        """Let `sh` run a listed line. It calls a script that records the command, which then runs in this process."""
        require(needs_sh)
        recorder = self._folder / "trio-extreme"
        recorder.write_text(_RECORDER)
        recorder.chmod(0o700)
        arguments = recorder.with_suffix(".arguments")
        arguments.unlink(missing_ok=True)
        environment = os.environ | {"PATH": f"{self._folder}:{os.environ['PATH']}"}
        command = [shutil.which("sh"), "-ec", step]
        done = subprocess.run(command, input=b"", capture_output=True, env=environment, timeout=TIMEOUT, check=False)
        assert (done.returncode, done.stdout, done.stderr) == (0, b"", b""), step
        assert arguments.exists() != step.startswith("#"), step
        if arguments.exists():
            words = arguments.read_bytes().decode().split("\0")[:-1]
            result = run("", *words, stdin=recorder.with_suffix(".input").read_bytes())
            needs_other_client = is_incomplete(result) and "no command accepts that name" in result.err
            may_fail = step.endswith(" || true") or needs_other_client or (allows_stopped and lacks_stopped(result))
            assert result.code == 0 or may_fail, (step, result.err)

    def check(self, *options):
        """Return the differences by stream."""
        settle(self.old)
        settle(self.new)
        result = run("copy --check", *self.urls, *options)
        found = {line["stream"]: line["difference"] for line in result.json_lines(result.code)}
        assert result.code == bool(found), result.err
        return found

    def translate(self, *words):
        source = self.urls[0] if self.way == "copy" else self._backup
        return run("translate", source, self.urls[1], *words)


def describe(server):
    """Return what users can see of a server, apart from what always differs: times, positions and emitted ids."""
    settle(server)

    async def look(conn, admin):
        found = {}
        for user in await admin.users():
            name = "" if user.login in ("admin", "ops") else user.full_name
            found["user", user.login] = name, set(user.groups), user.disabled
        for one in await admin.projections():
            found["projection", one.name] = one.is_running
            if not one.name.startswith("$"):
                stored = (await read(conn, f"$projections-{one.name}"))[-1].json()
                found["query", one.name] = stored["query"].splitlines()
                found["state", one.name] = one.is_running and (await admin.projection_state(one.name) or {})
        for group in await admin.groups():
            parked = await read(conn, f"$persistentsubscription-{group.stream}::{group.group}-parked")
            found["group", group.stream, group.group] = [event.data for event in parked]
        for stream in {event.stream async for event in conn.read_all() if not event.stream.startswith("$")}:
            if events := [(event.type, event.data) for event in await read(conn, stream)]:
                acl = (await conn.get_metadata(stream)).acl
                found["stream", stream] = events, acl and acl.read
        return found

    return use(server, look)


def url_of(server, *, grpc=True, login="admin:changeit"):
    tcp = f"eventstore://{login}@{server.address}?http_port={server.http_port}"
    return f"esdb://{login}@127.0.0.1:{server.http_port}?tls=false" if grpc else tcp


def use(server, function):
    """Call an async function with a connection and an `Admin`."""

    async def connected():
        async with open_connection(url_of(server)) as conn, open_admin(url_of(server)) as admin:
            with trio.fail_after(TIMEOUT):
                return await function(conn, admin)

    return trio.run(connected)


def steps_of(result, *, passwords=False, allows_stopped=False):
    """Return the listed lines of a run, which may have failed because they are still to be run.

    Those for the standard users' passwords are left out by default, because they would lock a test out.
    """
    steps = [line[2:] for line in result.err.partition("in this order:\n")[2].splitlines() if line.startswith("  ")]
    if not passwords:
        steps = [step for step in steps if " user reset-password " not in step]
        steps = steps[:-1] if steps and steps[-1].startswith("# last, because") else steps
    may_fail = (steps and is_incomplete(result)) or (allows_stopped and lacks_stopped(result))
    assert result.code == 0 or may_fail, result.err
    return steps


def without_passwords(result):
    """Return a result without the commands for the standard users' passwords, if it lists no others."""
    listed = r"these are not copied.*\n(  .* user reset-password .*\n|  # last, .*\n)+(?!  )"
    return result._replace(err=re.sub(listed, "", result.err))


def is_incomplete(result):
    """Return whether a cut-over or a restore has run to its end, and has failed because the target lacks something."""
    return result.code == 1 and re.search(r"^Error: the (cut-over|restore) is incomplete", result.err, re.MULTILINE)


def lacks_stopped(result):
    """Return whether a cut-over or a restore is incomplete, and names a stopped projection as a reason."""
    return is_incomplete(result) and "is stopped, so the target will lack" in result.err
