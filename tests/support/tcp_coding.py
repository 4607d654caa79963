"""Operations as the TCP transport sends them, and what it makes of answers, without a connection."""

from trio_extreme.tcp.transport import ANSWERS, TcpTransport

TCP = TcpTransport()


def command_of(operation):
    return TCP.encoders[type(operation)](operation)[0]


def payload_of(operation):
    return TCP.encoders[type(operation)](operation)[1]


def answer_to(operation):
    """Return the command of the usual answer."""
    return ANSWERS[command_of(operation)]


def decide(operation, command, payload):
    """Return the value of an answer with this command, or raise its error."""
    return TCP.decide(operation, command_of(operation), (command, payload))


def read_answer(operation, payload):
    """Return the value of the usual answer, or raise its error."""
    return decide(operation, answer_to(operation), payload)
