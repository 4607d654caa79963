"""Commands, their messages, and invalid payloads."""

from uuid import UUID

import pytest
from hypothesis import given, strategies as st

from tests.wire import protocol
from trio_extreme.errors import ProtocolError
from trio_extreme.wire import schema
from trio_extreme.wire.commands import MESSAGES, Command, command_name, decode_payload, decode_text

ID = UUID("01234567-89ab-cdef-0123-456789abcdef")
# 0xD1 has two names, one for each of its forms.
NAMES = [(code, name) for code, name, _ in protocol.COMMANDS if name != "SCAVENGE_DATABASE_RESPONSE"]
commands_with_message = st.sampled_from(sorted(MESSAGES))


def test_commands_are_those_of_the_servers():
    assert [(command.value, command.name) for command in Command] == NAMES


def test_messages_are_those_of_the_servers():
    expected = {code: message for code, name, message in protocol.COMMANDS if message and (code, name) in NAMES}
    assert {int(code): message.DESCRIPTOR.name for code, message in MESSAGES.items()} == expected


def test_names():
    assert command_name(0x82) == "WRITE_EVENTS"
    assert command_name(Command.PING) == "PING"
    # Unused: the reply to a filtered backward read is 0xBE.
    assert command_name(0xBD) == "0xBD"
    assert command_name(5) == "0x05"


@pytest.mark.parametrize(
    ("payload", "text"),
    [
        (b"", ""),
        pytest.param(b"y" * 1_000_000, "y" * 2000, id="long"),
        (b"  Not Authenticated\r\n", "Not Authenticated"),
        # Line breaks of any kind could forge a log entry.
        (b"no\n\nERROR: a lie", "no ERROR: a lie"),
        ("a\u2028b\u2029c\x85d\x0be\x0cf".encode(), "a b c d e f"),
        # Terminal controls: colours, the bell, backspaces and right-to-left marks.
        (b"\x1b[31mred\x1b[0m\x07\x08\x00\x7f", "[31mred [0m"),
        ("\x9b2Ja\u202eb\u200fc".encode(), "2Ja b c"),
        (b"caf\xe9 \xff", "caf\ufffd \ufffd"),
        ("\u0160ta \U0001f600".encode(), "\u0160ta \U0001f600"),
    ],
)
def test_decode_text_removes_control_characters_and_truncates(payload, text):
    assert decode_text(payload) == text


@given(st.binary() | st.text().map(str.encode))
def test_decode_text_always_returns_one_printable_line(payload):
    text = decode_text(payload)
    assert text.isprintable()
    assert text == text.strip()


@pytest.mark.parametrize("command", [command for command in Command if command not in MESSAGES] + [0x05, 0xBD, 0xFF])
def test_commands_without_a_message(command):
    with pytest.raises(ProtocolError, match=command_name(command)):
        decode_payload(command, b"")


@given(commands_with_message, st.binary(max_size=80))
def test_garbage_is_a_message_or_a_protocol_error(command, payload):
    assert_decoded_or_refused(command, payload)


def full_example():
    record = schema.EventRecord(
        event_stream_id="stream", event_number=3, event_id=ID.bytes_le, event_type="type", data=b"{}", created=5
    )
    event = schema.ResolvedEvent(event=record, link=record, commit_position=7, prepare_position=7)
    return schema.StreamEventAppeared(event=event).SerializeToString()


@given(commands_with_message, st.data())
def test_damaged_messages_are_messages_or_protocol_errors(command, data):
    payload = bytearray(full_example())
    for _ in range(data.draw(st.integers(1, 3))):
        payload[data.draw(st.integers(0, len(payload) - 1))] = data.draw(st.integers(0, 255))
    assert_decoded_or_refused(command, bytes(payload[: data.draw(st.integers(0, len(payload)))]))


def assert_decoded_or_refused(command, payload):
    try:
        message = decode_payload(command, payload)
    except ProtocolError:
        return
    # Texts are decoded lazily, so access all of them.
    repr(message)
    assert decode_payload(command, message.SerializeToString()) == message


def test_invalid_utf8_in_a_message_raises_protocol_error():
    with pytest.raises(ProtocolError, match="the peer sent 3 bytes that are no WriteEventsCompleted"):
        decode_payload(Command.WRITE_EVENTS_COMPLETED, b"\x12\x01\xff")
