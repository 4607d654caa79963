"""A TCP session that tests use without an engine."""

from random import Random

from tests.support.peer import ANONYMOUS
from tests.support.sized_requests import Sized, SizingCodec
from trio_extreme.engine import codec
from trio_extreme.engine.limiter import RequestLimiter
from trio_extreme.engine.pending import PendingRequest
from trio_extreme.engine.session import SessionContext
from trio_extreme.model.notices import Counters
from trio_extreme.operations.resending import Resend
from trio_extreme.tcp.session import TcpSession


class BareSession(TcpSession):
    """A session without an engine. Its requests are never retried."""

    def __init__(self, stream, settings=ANONYMOUS):
        self.counters = Counters()
        self.limiter = RequestLimiter()
        super().__init__(SessionContext(settings, SizingCodec(), self.counters, Random(), 1), stream)

    def start(self, size=23):
        operation = Sized(size)
        operation.resend = Resend.NEVER
        request = PendingRequest(operation, codec.ANONYMOUS, 30, self.limiter, SizingCodec())
        request.wait()
        self.submit(request)
        return request
