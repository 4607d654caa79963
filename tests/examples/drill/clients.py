"""The load of the drill: customers behind a load balancer, who repeat each order with its id until it succeeds."""

import threading
import time
from collections import Counter
from contextlib import contextmanager
from itertools import count
from uuid import uuid4

import httpx

from tests.examples.drill.servers import PATIENCE

ITEMS = ["tea", "jam", "oil", "rye"]
"""One for each client."""

STALE = "a query lacks the order"
_READ_MODEL_TIME = 2
_ORDERS_OF_A_CUSTOMER = 5


class Clients:
    """They order during a `with` block. `urls` returns the replicas that get requests."""

    def __init__(self, urls):
        #: By item, the orders that have succeeded.
        self.accepted = Counter()
        self._urls = urls
        self._outcomes = []
        self._is_over = threading.Event()
        self._threads = []

    def __enter__(self):
        self._is_over.clear()
        self._threads = [threading.Thread(target=self._keep_ordering, args=[item], daemon=True) for item in ITEMS]
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.finish()

    def finish(self):
        """Wait until each client has completed its order."""
        self._is_over.set()
        for thread in self._threads:
            thread.join()

    @contextmanager
    def paused(self):
        self.finish()
        yield
        self.__enter__()

    def take_outcomes(self):
        """Return how often each status and error has occurred since the last call."""
        many = len(self._outcomes)
        taken = Counter(self._outcomes[:many])
        del self._outcomes[:many]
        return taken

    def _keep_ordering(self, item):
        turns = count()
        # A connection for each request, so that none is open when a replica stops.
        limits = httpx.Limits(max_keepalive_connections=0)
        with httpx.Client(timeout=30, limits=limits, trust_env=False) as http:

            def call(method, path, **query):
                urls = self._urls()
                try:
                    response = http.request(method, urls[next(turns) % len(urls)] + path, params=query)
                except httpx.TransportError:
                    self._outcomes.append("no response")
                    return None
                self._outcomes.append(response.status_code)
                return response.json() if response.is_success else None

            while not self._is_over.is_set():
                customer = uuid4()
                for _ in range(_ORDERS_OF_A_CUSTOMER):
                    self._order(call, customer, item)
                # So that both replicas get both kinds of requests.
                next(turns)

    def _order(self, call, customer, item):
        """Place an order, and expect the next replica to show it, unless the route has given up waiting."""
        id_ = str(uuid4())
        began = time.monotonic()
        while call("POST", f"/orders/{customer}", id=id_, item=item) is None:
            assert time.monotonic() < began + PATIENCE, f"an order of {item} never succeeds"
            time.sleep(0.2)  # A client pauses before it retries.
        has_waited = time.monotonic() - began >= _READ_MODEL_TIME
        self.accepted[item] += 1
        sales = call("GET", "/sales")
        if sales is not None and sales.get(item) != self.accepted[item] and not has_waited:
            self._outcomes.append(STALE)
        time.sleep(0.2)  # Steady load leaves processor time for the replicas.
