"""Extreme values of the official Python client survive a copy, and a backup with its restore.

These places build a validated value from a server's answer or a backup, and each gets seeded values here:

- `PersistentSettings`: `copying/groups.py`, `admin/answers.py`, `operations/group_settings.py` for updates
- `Filter`: `read_stored_filter`, for copies and for `ensure_persistent`
- `StreamMetadata` and `Acl`: `parse` and `replace`, for `update_metadata`, `meta`, copies and imports
- names of users, their groups and projections: `admin/requests.py`, and the steps in `cli/moving/`

`DefaultAcl` is in `tests/client/test_other_clients.py`.
"""

import json
import math
from base64 import b64encode
from contextlib import closing
from http.client import HTTPConnection
from random import Random

import kurrentdbclient as official
import pytest

from tests.cli.shell import TIMEOUT, numbered, run
from tests.support.copying import read
from tests.support.moves import Move, url_of, use
from tests.support.other_clients import ODD_MEMBERS, store_metadata, stored_metadata
from trio_extreme import ALL, AccessDenied, Credentials, NewEvent

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("way", ["restore", pytest.param("copy", marks=pytest.mark.long)]),
]
seeds = pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 4))])

COUNTS = [-(2**31), -1, 0, 1, 2, 500, 2**31 - 1]
TIMES = [-2147483.0, -1.0, 0.0, 0.001, 30.0, 300.0, 30000.0, 2147483.647]
NAMES = ["a b", "-x", "é☃", "a,b", "it's", "100%", "a\nb", "a/b", "$x", " ", "x" * 200]
ARGUMENTS = {
    "resolve_links": [False, True],
    "consumer_strategy": ["DispatchToSingle", "RoundRobin", "Pinned"],
    "message_timeout": TIMES,
    "checkpoint_after": TIMES,
    "max_retry_count": COUNTS,
    "min_checkpoint_count": COUNTS,
    "max_checkpoint_count": COUNTS,
    "max_subscriber_count": COUNTS,
    "live_buffer_size": COUNTS,
}


@pytest.fixture
def insecure():
    """Whether the source checks no permissions. Without TLS, the official client sends no password."""
    return True


@pytest.fixture
def move(way, insecure, start_server, tmp_path, monkeypatch):
    for name in ("PASSWORD", "TARGET_PASSWORD", "NEW_PASSWORD"):
        monkeypatch.setenv(f"TRIO_EXTREME_{name}", "changeit")
    old = start_server(version="23.10", projections=True, insecure=insecure)
    return Move(way, old, start_server(version="26.1", projections=True), tmp_path)


@pytest.fixture
def client(move):
    with official.KurrentDBClient(url_of(move.old)) as client:
        yield client


def choose_arguments(random):
    batch, buffer = sorted(random.sample(COUNTS, 2))
    chosen = {name: random.choice(values) for name, values in ARGUMENTS.items()}
    return chosen | {"read_batch_size": batch, "history_buffer_size": buffer}


def settings_of(server, stream, group):
    return run("group info --url", url_of(server), "--", stream, group).json()["settings"]


def create_user(server, login, full_name, groups):
    """Use the web interface, because the official client has no calls for users."""
    body = json.dumps({"loginName": login, "fullName": full_name, "groups": groups, "password": "changeit"})
    headers = {"Authorization": b"Basic " + b64encode(b"admin:changeit"), "Content-Type": "application/json"}
    with closing(HTTPConnection("127.0.0.1", server.http_port, timeout=TIMEOUT)) as web:
        web.request("POST", "/users/", body, headers)
        assert web.getresponse().status == 201


@seeds
def test_groups_move_and_each_change_is_named(move, client, seed):
    random = Random(seed)
    move.old.append("a", *numbered(5))
    groups = [("a", name) for name in random.sample(NAMES, 6)]
    for stream, name in groups:
        start = random.choice([{}, {"from_end": True}, {"stream_position": 2**63 - 1}])
        client.create_subscription_to_stream(name, stream, **start, **choose_arguments(random))
        move.old.append(f"$persistentsubscription-a::{name}-checkpoint", NewEvent.json("SubscriptionCheckpoint", 3))
    for name, include in {"usual": (), "letters": (r"\p{Ll}+", "a{1,2}")}.items():
        # A filtered group moves its checkpoint past waiting events by itself, so no event may wait.
        client.create_subscription_to_all(name, from_end=True, filter_include=include, **choose_arguments(random))
        groups.append((ALL, name))
    client.create_subscription_to_stream("..", "a", stream_position=random.choice([99, 2**63 - 1]))

    result = move.cut_over()
    assert result.code == 0, result.err
    assert move.check() == {}
    assert len(run("group list --url", url_of(move.new)).json_lines()) == len(groups) + 1
    for stream, name in groups:
        old = settings_of(move.old, stream, name)
        new = settings_of(move.new, stream, name)
        assert new.pop("start_from") == 3 or stream == ALL
        said = "".join(line for line in result.err.splitlines() if f"group {name!r} of" in line)
        for setting, value in new.items():
            assert (f" {setting}={value} instead of {old[setting]}" in said) == (value != old[setting]), (setting, said)
        corrections = [f"--{key.replace('_', '-')}={value}" for key, value in new.items() if value != old[key]]
        kept = run("group update --start-from end --url", url_of(move.old), *corrections, "--", stream, name)
        assert kept.code == 0, kept.err
        assert settings_of(move.old, stream, name).items() >= new.items()


@seeds
def test_metadata_moves_with_all_permissions_and_limits(move, client, seed):
    random = Random(seed)
    members = {f"s{number}": random.sample(ODD_MEMBERS, 5) for number in range(4)}
    for stream, odd in members.items():
        move.old.append(stream, *numbered(4))
        odd += [b'"$maxCount":2', b'"$acl":{"$r":["payroll",""],"$w":[]}']
        move.old.call(lambda conn, stream=stream, odd=odd: store_metadata(conn, stream, *odd))
    for age in (2**31, 63_000_000_001, 120_000_000_000, 922_337_203_685):
        stream = f"aged{age}"
        move.old.append(stream, *numbered(4))
        kept = {"$maxAge": age, "$acl": {"$r": "payroll"}, "x": random.choice([math.nan, -math.inf, 10**40, 5e-324])}
        client.set_stream_metadata(stream, metadata=kept | {random.choice(["$tb", "$maxCount"]): 2})
        members[stream] = [json.dumps({key: kept[key]}, separators=(",", ":"))[1:-1].encode() for key in kept]

    assert move.mend() == []
    assert move.check() == {}

    async def check(conn):
        for stream, wanted in members.items():
            data = (await stored_metadata(conn, stream)).replace(b" ", b"")
            assert [member for member in wanted if member not in data] == []
            await conn.update_metadata(stream, max_age=None)
            assert [event.data for event in await read(conn, stream)] == [b"2", b"3"]
            with pytest.raises(AccessDenied):
                await conn.read_event(stream, 3, credentials=Credentials("ops", "changeit"))

    move.new.call(check)


@seeds
@pytest.mark.parametrize("insecure", [False])
def test_users_move_with_all_their_groups(move, seed):
    random = Random(seed)
    for login in random.sample(NAMES, 3):
        create_user(move.old, login, random.choice(["", *NAMES]), ["", *random.sample(NAMES, 2)])
    move.mend()
    assert move.check() == {}

    async def rename(_, admin):
        for user in await admin.users():
            await admin.update_user(user.login, full_name="renamed", groups=user.groups)
        return {user.login: set(user.groups) for user in await admin.users()}

    assert use(move.new, rename) == use(move.old, rename)


@seeds
def test_a_name_that_no_command_accepts_stops_no_other_step(move, client, seed):
    names = Random(seed).sample([name for name in NAMES if not name.startswith("$")], 2)
    for name in ("..", *names):
        client.create_projection(name=name, query="fromStream('a').when({})")
    for name in ("", *names):
        client.create_subscription_to_stream(name, "a")
    assert sum("no command accepts that name" in step for step in move.mend()) == 2
    assert len(run("copy --check", *move.urls).json_lines(1)) == 2
