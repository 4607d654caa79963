"""Appends to several streams at once with the gRPC client in client.py."""

from uuid import uuid4


def record(stream, **fields):
    schema = {"format": "SCHEMA_FORMAT_JSON", "name": "tested"}
    return {"record_id": str(uuid4()), "schema": schema, "data": b"{}", "stream": stream, **fields}


def to_new_streams(*streams):
    checks = [{"stream_state": {"stream": stream, "expected_state": -1}} for stream in dict.fromkeys(streams)]
    return {"records": [record(stream) for stream in streams], "checks": checks}


async def start_append(client, request):
    call = client.call("StreamsService/AppendRecords")
    await call.send(request, end=True)
    return call


async def append(client, request):
    call = await start_append(client, request)
    await call.ended.wait()
    return call


def lengths(node, *streams):
    return [len(node.store.records(stream)) for stream in streams]
