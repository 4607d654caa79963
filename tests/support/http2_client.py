"""A client made of the node's HTTP/2, for tests that must not depend on the library's own."""

import h2.events

from trio_extreme.embedded.grpc.http2 import Http2Connection, Http2Request, decode_headers


class ClientRequest(Http2Request):
    """A request of ours. `headers` and `trailers` are those of its answer, and empty until they arrive."""

    def __init__(self, connection, id):
        super().__init__(connection, id)
        self.trailers = {}

    def handle(self, event):
        if isinstance(event, h2.events.ResponseReceived):
            self.headers = decode_headers(event.headers)
        elif isinstance(event, h2.events.TrailersReceived):
            self.trailers = decode_headers(event.headers)
        super().handle(event)


class Http2Client(Http2Connection):
    _is_client = True

    def __init__(self, stream):
        super().__init__(stream, on_request=None)

    @property
    def max_requests(self):
        """The peer's limit for open requests."""
        return self.h2.remote_settings.max_concurrent_streams

    async def wait_for_turn(self):
        """Wait until the peer allows another request."""
        while len(self._requests) >= self.max_requests and self.error is None:
            await self._request_ended.park()

    def open_request(self, headers):
        """Begin a request. Raises `RequestReset` if the connection has ended."""
        if self.error is not None:
            raise self.error
        request = ClientRequest(self, self.h2.get_next_available_stream_id())
        self.h2.send_headers(request.id, list(headers.items()))
        self._requests[request.id] = request
        self.flush()
        return request
