"""The workflow of a day of commands: orders are delivered again and again, and each causes a fee and a transfer.

Each event names its order and its purpose, so the checks need no event ids. Only days over gRPC have transfers.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import accumulate, count
from math import inf
from random import Random

import trio

from tests.support.no_answer import NO_ANSWER
from trio_extreme import Aggregates, Connection, Decision, Event, NewEvent, TooManyConflicts

WALLETS = ("wallet-0", "wallet-1", "wallet-2")
_FUNDS = 10
"""Each wallet begins with this much, without an event."""


class _Refused(Exception):
    pass


class Workflow:
    def __init__(self, replicas: Mapping[str, Aggregates], booked: type, counts: Counter, *, transfers: bool) -> None:
        self._replicas = replicas
        self._booked = booked
        self._counts = counts
        self._has_transfers = transfers
        self._orders: list[Event] = []
        # By the name of a command, each answer that it got: a result for each of its streams.
        self._answers: dict[str, list[dict[str, Decision]]] = defaultdict(list)

    async def run(self, conn: Connection, random: Random, is_over: Callable[[], bool]) -> None:
        numbers = count()
        while not is_over():
            name, (source, target) = f"order-{next(numbers)}", random.sample(WALLETS, 2)
            data = {"name": name, "source": source, "target": target, "amount": random.choice((4, 9))}
            fresh = []
            with suppress(*NO_ANSWER):
                written = await conn.append("orders", NewEvent.json("Ordered", data))
                fresh = [event async for event in conn.read_stream("orders", start=written.last, missing_ok=True)]
            self._orders += fresh
            # Two replicas get the new order at once, and one gets an old one.
            async with trio.open_nursery() as nursery:
                for order in [*fresh, *fresh, *random.sample(self._orders, min(1, len(self._orders)))]:
                    nursery.start_soon(self._deliver, order, Random(random.random()))
            await trio.sleep(random.uniform(0, 0.05))

    async def _deliver(self, order: Event, random: Random) -> None:
        steps = [self._charge_fee, *[self._transfer] * self._has_transfers]
        for step in random.sample(steps, len(steps)):
            patience = random.choice((inf, inf, random.uniform(0, 0.15)))
            with trio.move_on_after(patience), suppress(*NO_ANSWER, TooManyConflicts, _Refused):  # noqa: ASYNC912 - it sends
                await step(self._replicas[random.choice("ABC")], order)

    async def _charge_fee(self, wallets: Aggregates, order: Event) -> None:
        name, source = f"fee of {order.json()['name']}", order.json()["source"]
        result = await wallets.decide(source, lambda _: [self._booked(name, 0)], cause=order, purpose="fee")
        self._note(name, {source: result}, "fee")

    async def _transfer(self, wallets: Aggregates, order: Event) -> None:
        name, source, target, amount = order.json().values()

        def transfer(amounts: list[int], _: list[int]) -> tuple[list, list]:
            if _FUNDS + sum(amounts) < amount:
                raise _Refused
            return [self._booked(name, -amount)], [self._booked(name, amount)]

        results = await wallets.decide_with(source, [(wallets, target)], transfer, cause=order, purpose="transfer")
        self._note(name, dict(zip((source, target), results, strict=True)), "transfer")

    def _note(self, name: str, answer: dict[str, Decision], kind: str) -> None:
        self._answers[name].append(answer)
        self._counts[f"repeated {kind}" if any(result.is_repeat for result in answer.values()) else kind] += 1

    def problems(self, stored: Mapping[str, list]) -> list[str]:
        """Compare the answers with the events of each wallet."""
        found = []
        if sum(event.amount for events in stored.values() for event in events):
            found.append("money is not conserved")
        for wallet, events in stored.items():
            if min(accumulate((event.amount for event in events), initial=_FUNDS)) < 0:
                found.append(f"{wallet} is overdrawn")
            times = Counter(event.command for event in events)
            found += [f"the cause of {name} counts {many} times" for name, many in times.items() if many > 1]
        for name, answers in self._answers.items():
            if sum(not result.is_repeat for answer in answers for result in answer.values()) > len(answers[0]):
                found.append(f"{name} was no repeat more than once")
            for wallet, result in (item for answer in answers for item in answer.items()):
                own = [event for event in stored[wallet] if event.command == name]
                if not own or own != list(result.events):
                    found.append(f"{name} was acknowledged, but its events are not those in {wallet}")
                if result.state != [event.amount for event in stored[wallet][: result.number + 1]]:
                    found.append(f"{name} has returned a wrong state")
        return found
