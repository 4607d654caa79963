"""Makes the gRPC methods of a node fail."""

from trio_extreme.embedded.grpc.errors import handler_failed

READ, JOIN = "Streams/Read", "PersistentSubscriptions/Read"


def fail(node, method, times, error=handler_failed):
    """Let the next calls of a method fail. Return the list of all its calls."""
    calls, handler = [], node._grpc._handlers[method]

    async def answer(call):
        calls.append(call)
        if len(calls) <= times:
            raise error()
        await handler(call)

    node._grpc._handlers[method] = answer
    return calls


async def first_number(events):
    async with events:
        return (await anext(events)).number
