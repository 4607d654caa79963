"""The half of a transport that needs no connection: how requests are encoded, and what answers mean."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from trio_extreme.errors import ProtocolError
from trio_extreme.model.events import Positioned
from trio_extreme.model.values import Credentials
from trio_extreme.operations.base import Operation
from trio_extreme.operations.persistent import GroupColumns

type Encoder = Callable[[Any], tuple[int, bytes]]
"""Returns the transport's code for the kind of a request, and its bytes. Raises if the protocol cannot express it."""

type Answer = tuple[Any, Any]
"""An answer as a session delivers it. Only its codec looks inside."""


@dataclass(frozen=True, slots=True)
class EncodedCredentials:
    """Credentials as a transport sends them. `login` is empty for a token, and both are for nobody.

    It is not a named tuple, because error reports show the items of a tuple instead of its `repr`.
    """

    login: str
    data: bytes
    #: Their source, if they came from `get_credentials` and so may be replaced.
    renewable: Credentials | None = None

    def __repr__(self) -> str:
        return f"<credentials of {self.login!r}>"


ANONYMOUS = EncodedCredentials("", b"")


class ByOperation[V](dict[type, V]):
    """A table by the class of an operation. A class without an entry has that of its nearest base class."""

    def __missing__(self, kind: type) -> V:
        self[kind] = next(self[base] for base in kind.__mro__[1:] if base in self)
        return self[kind]


class Codec(ABC):
    """Encodes and decodes. Callers do both in their own tasks, so that the reader only waits for the network."""

    encoders: Mapping[type, Encoder]
    #: Bytes that a request has besides its credentials and its payload.
    overhead = 0

    @abstractmethod
    def encode_credentials(self, credentials: Credentials) -> bytes:
        """Return the bytes that go with each request of this user."""

    @abstractmethod
    def decide[T](self, operation: Operation[T], command: int, answer: Answer) -> T:
        """Return the value of an answer to the request that was encoded with this `command`.

        Raises a `ServerError` for a refusal, `RetryLater`, or `ProtocolError` for garbage.
        """

    def measure_page(self, answer: Answer) -> int:
        """Return the bytes of an answer to a read."""
        return len(answer[1])

    @abstractmethod
    def decode_events(self, bodies: Sequence[bytes]) -> tuple[Sequence[Positioned], ProtocolError | None]:
        """Return pushed events up to the first that cannot be decoded, and the error if there is one."""

    @abstractmethod
    def decode_group_events(self, bodies: Sequence[bytes]) -> GroupColumns:
        """Return the events that a group has pushed. Raises `ProtocolError`."""
