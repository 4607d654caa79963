"""The recordings of real servers, read by the client's wire, and replayed into the embedded node."""

import re

import pytest

from tests.conformance.compare import as_json
from tests.conformance.pages import page_recordings
from tests.conformance.recorded import VERSIONS, load, scenarios
from tests.conformance.replay import CLUSTERED
from tests.support.recorded_differences import EXCEPTIONS, exceptions_of, find_differences, unexpected
from trio_extreme.errors import ProtocolError
from trio_extreme.model.values import Credentials
from trio_extreme.wire.commands import MESSAGES, Command, decode_payload
from trio_extreme.wire.framing import AUTHENTICATED, decode_credentials, encode_credentials, encode_frame

pytestmark = pytest.mark.slow

RECORDINGS = [load(version, scenario) for version in VERSIONS for scenario in scenarios(version)]


@pytest.mark.parametrize("version", VERSIONS)
def test_every_frame_is_what_the_recording_says(version):
    for recorded in (frame for one in RECORDINGS if one.version == version for frame in one.frames):
        if recorded.raw is not None:
            check_frame(recorded)


def check_frame(recorded):
    command, flags, _, rest = recorded.frame
    assert (command, flags) == (recorded.code, recorded.flags)
    credentials = b""
    if flags & AUTHENTICATED:
        given, _ = decode_credentials(bytes(rest))
        assert given == Credentials(recorded.login or "", recorded.password or "")
        credentials = encode_credentials(given)
    assert encode_frame(command, recorded.correlation, recorded.payload, credentials) == recorded.raw
    check_payload(recorded)


def check_payload(recorded):
    if recorded.undecodable and recorded.code in MESSAGES:
        with pytest.raises(ProtocolError):
            decode_payload(recorded.code, recorded.payload)
    elif recorded.message is not None:
        assert Command(recorded.code).name.replace("_", "").lower() == recorded.command.lower()
        message = decode_payload(recorded.code, recorded.payload)
        # The recorder read all answers to a scavenge as those of older servers, whose fields have other names.
        if recorded.code != Command.SCAVENGE_DATABASE_COMPLETED:
            assert as_json(message) == without_prefixes(recorded.message)
        assert message.SerializePartialToString() == recorded.payload
    elif recorded.text is not None:
        assert recorded.payload.decode() == recorded.text


def without_prefixes(value):
    """A recorded message with our names: some recordings say `OperationResult__Success` and `require_leader`."""
    if isinstance(value, dict):
        return {key.replace("require_leader", "require_master"): without_prefixes(value[key]) for key in value}
    if isinstance(value, list):
        return [without_prefixes(inner) for inner in value]
    return re.sub(r"^[A-Za-z_]+__", "", value) if isinstance(value, str) else value


def check_differences(name, found):
    """Fail for each difference that cannot_match.toml does not list, and for each that it lists and is not there."""
    for known in exceptions_of(name):
        assert any(re.search(known, one) for one in found), f"take {name} out of cannot_match.toml: {known} matches"
    assert unexpected(name, found) == []


@pytest.mark.parametrize("recording", [*RECORDINGS, *page_recordings()], ids=str)
async def test_the_node_answers_as_the_server_did(recording, autojump_clock):
    check_differences(str(recording), await find_differences(recording))


@pytest.mark.long
@pytest.mark.parametrize("recording", [one for one in RECORDINGS if one.scenario not in CLUSTERED], ids=str)
async def test_a_node_with_a_file_answers_the_same(recording, tmp_path, autojump_clock):
    check_differences(str(recording), await find_differences(recording, tmp_path / "node.db"))


def test_every_exception_is_one_of_a_recording():
    names = {str(recording) for recording in [*RECORDINGS, *page_recordings()]}
    for exception in EXCEPTIONS:
        assert exception["reason"]
        assert names.issuperset(exception["conversations"])
