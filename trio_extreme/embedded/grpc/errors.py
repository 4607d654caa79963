"""The errors that several services have, in the words of the servers."""

from trio_extreme.grpc.calls import CallFailed, Status


def handler_failed() -> CallFailed:
    """Return the error that servers send if their own code fails, as it does for many invalid requests."""
    return CallFailed(Status.UNKNOWN, "Exception was thrown by handler.")


def invalid_option(kind: str, value: str = "None") -> CallFailed:
    return CallFailed(Status.INVALID_ARGUMENT, f"'{value}' is not a valid EventStore.Client.{kind}")


def access_denied() -> CallFailed:
    return CallFailed(Status.PERMISSION_DENIED, "Access Denied", exception="access-denied")


def stream_deleted(stream: str) -> CallFailed:
    text = f"Event stream '{stream}' is deleted."
    return CallFailed(Status.FAILED_PRECONDITION, text, exception="stream-deleted", stream_name=stream)
