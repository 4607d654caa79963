"""The releases of the read model that `versions.py` deploys, and the rows that each of them must have."""

from collections import Counter
from dataclasses import dataclass
from typing import NamedTuple

import trio

from trio_extreme import ALL, Filter, Handlers, ReadModelVersion

CHANGES = ("cents", "revenue", "gifts", "log", "refunds")
"""A changed handler, a new model with its table, a wider filter, another stream, and a new handler that fails."""

REPAIR = "repair"
"""The change that fixes the handler of refunds."""

_HANDLER_TIME = 0.004
"""A build must take long enough to be interrupted."""


class Written(NamedTuple):
    """An event, as its writer remembers it."""

    stream: str
    number: int
    type: str
    amount: int


class Row(NamedTuple):
    """A row of any table. No table has a key, so an event that is applied twice shows."""

    table: str
    stream: str
    number: int
    value: int


@dataclass(frozen=True)
class Release:
    """The code after some changes."""

    changes: tuple[str, ...]
    number: str

    @property
    def version(self) -> ReadModelVersion:
        return ReadModelVersion("reports", self.number)

    @property
    def schema(self) -> str:
        return self.version.schema

    @property
    def tables(self) -> list[str]:
        return ["prices", "ledger", "revenue"] if "revenue" in self.changes else ["prices", "ledger"]

    @property
    def setup(self) -> str:
        return ";".join(
            f"CREATE TABLE IF NOT EXISTS {name} (stream TEXT, number INT, value INT)" for name in self.tables
        )

    @property
    def source(self) -> dict[str, object]:
        if "log" not in self.changes:
            return {"stream": "$ce-order"}
        return {"stream": ALL, "filter": Filter.by_stream(*self._prefixes)}

    @property
    def _prefixes(self) -> tuple[str, ...]:
        return ("order-", "gift-") if {"log", "gifts"} <= set(self.changes) else ("order-",)

    @property
    def _factor(self) -> int:
        return 100 if "cents" in self.changes else 1

    def make_handlers(self) -> Handlers:
        ledger = Handlers()
        revenue = Handlers()

        @ledger.on("Priced")
        async def price(event, db):
            db.defer("INSERT INTO prices VALUES (%s, %s, %s)", [event.stream, event.number, event.json()["amount"]])

        @ledger.on("Sold")
        async def sell(event, db):
            await trio.sleep(_HANDLER_TIME)
            value = event.json()["amount"] * self._factor
            db.defer("INSERT INTO ledger VALUES (%s, %s, %s)", [event.stream, event.number, value])

        async def refund(event, db):
            value = -event.json()["amount" if REPAIR in self.changes else "misspelled"]
            db.defer("INSERT INTO ledger VALUES (%s, %s, %s)", [event.stream, event.number, value])

        @revenue.on("Sold")
        async def earn(event, db):
            db.defer(
                "INSERT INTO revenue SELECT stream, %s, value * %s FROM prices WHERE stream = %s "
                "ORDER BY number DESC LIMIT 1",
                [event.number, event.json()["amount"], event.stream],
            )

        if "refunds" in self.changes:
            ledger.on("Refunded")(refund)
        return Handlers.all(ledger, revenue) if "revenue" in self.changes else ledger

    def fold(self, events: list[Written]) -> Counter[Row]:
        """Compute the rows without a listener or a database."""
        rows = []
        prices = {}
        for stream, number, kind, amount in events:
            if not stream.startswith(self._prefixes):
                continue
            if kind == "Priced":
                prices[stream] = amount
                rows.append(Row("prices", stream, number, amount))
            elif kind == "Sold":
                rows.append(Row("ledger", stream, number, amount * self._factor))
                if "revenue" in self.changes:
                    rows.append(Row("revenue", stream, number, amount * prices[stream]))
            elif "refunds" in self.changes:
                rows.append(Row("ledger", stream, number, -amount))
        return Counter(rows)
