"""The errors of protocol v2, whose reason and details travel in a binary trailer."""

from base64 import b64decode
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError

from trio_extreme.grpc.calls import CallFailed
from trio_extreme.grpc.messages import error_details


class RichStatus(NamedTuple):
    """The server's name for an error, such as `ACCESS_DENIED`, and its encoded details by the names of their types."""

    reason: str
    details: dict[str, bytes]

    def find(self, kind: Any) -> Any:
        """Return the details of this class, empty if there are none. Raises `DecodeError`."""
        return kind.FromString(self.details.get(kind.DESCRIPTOR.full_name, b""))


def read_rich_status(failure: CallFailed) -> RichStatus:
    """Return what the trailer says. Without a readable one, the reason is empty."""
    text = failure.trailers.get("grpc-status-details-bin", "")
    try:
        # Peers may leave out the padding.
        status = error_details.DetailedStatus.FromString(b64decode(text + "=" * (-len(text) % 4)))
        found = RichStatus("", {one.type_url.rpartition("/")[2]: one.value for one in status.details})
        return found._replace(reason=found.find(error_details.ErrorInfo).reason)
    except ValueError, DecodeError:
        return RichStatus("", {})
