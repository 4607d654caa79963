"""What docs/guides/typed-events.md says about classes with the same name."""

import re
from dataclasses import dataclass

from tests.support.pages import read_page
from trio_extreme import EventTypes, Handlers
from trio_extreme.testing import recorded


class Team:
    @dataclass
    class Created:
        name: str


class Member:
    @dataclass
    class Created:
        name: str


async def teams_among(written, types):
    """Return the bodies that a listener for new teams gets."""
    # It also gets the events of members.
    handlers = Handlers(types, strict=False)
    teams = []

    @handlers.on(Team.Created)
    async def created(event):
        teams.append(event.body)

    await handlers([recorded(event.type, event.data) for event in written])
    return teams


async def test_by_default_a_listener_takes_a_new_member_for_a_team():
    member = EventTypes(Member.Created).encode(Member.Created("ana"))
    assert member.type == "Created"
    assert await teams_among([member], EventTypes(Team.Created)) == [Team.Created("ana")]


async def test_the_call_on_the_page_tells_them_apart():
    (call,) = re.findall(r"`(types\.add\(Team\..+?)`", read_page("typed-events"))
    types = EventTypes()
    exec(call, {"types": types, "Team": Team})  # noqa: S102 - our own guide
    written = [EventTypes(Member.Created).encode(Member.Created("ana")), types.encode(Team.Created("red"))]
    assert await teams_among(written, types) == [Team.Created("red")]
