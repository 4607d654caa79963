"""The page budget, with plain values. tests/reading/test_fast_and_slow_links.py has them on simulated links."""

from math import inf
from types import SimpleNamespace
from uuid import uuid4

import pytest
import trio

from trio_extreme.engine.page_sizes import FIRST_PAGE, PAGE_BYTES
from trio_extreme.engine.pending import QUEUED, SENT
from trio_extreme.operations.filtering import CheckFilterSupport
from trio_extreme.tcp.link_speed import LinkSpeed
from trio_extreme.tcp.page_budget import PageBudget

KIB = 1024


class Page:
    """A request for 64 events, which have this size together."""

    def __init__(self, size=PAGE_BYTES, *, follows=False, **changes):
        self.correlation = uuid4().bytes
        self.state = SENT
        self.extended_to = None
        fields = {"count": 64, "event_size": size // 64, "matching_part": 1, "events_left": inf} | changes
        self.operation = SimpleNamespace(cursor=SimpleNamespace(follows=follows), **fields)

    def extend(self, until):
        self.extended_to = until


def first_page():
    return Page(0, count=FIRST_PAGE)


class Budget(PageBudget):
    def __init__(self, rate=inf):
        #: The number of events of each page that was sent.
        self.sent = {}
        self.probes = []
        link = LinkSpeed()
        link.rate = rate
        super().__init__(link, self.sent.__setitem__, self._make_probe)

    def _make_probe(self):
        self.probes.append(uuid4().bytes)
        return self.probes[-1]

    def ask(self, *pages):
        """Return for each page whether it is under way."""
        for page in pages:
            if self.admit(page):
                self.sent[page] = page.operation.count
        return [page in self.sent for page in pages]

    def room_for(self, make):
        """Return how many such pages can be under way."""
        count = 0
        while count < 1000 and self.ask(make()) == [True]:
            count += 1
        return count

    def answer(self, page, size=0):
        self.note_answer(page.correlation, size)


@pytest.mark.parametrize(("rate", "fewest"), [(inf, 16 * KIB), (100 * KIB, 16 * KIB), (2 * KIB, 2 * KIB)])
def test_a_measurement_of_one_wait_needs_16_kib_or_the_bytes_of_a_second(rate, fewest):
    link = LinkSpeed()
    link.rate = rate
    assert (link.note_transfer(fewest - 1, 4, now=4), link.rate) == (False, rate)
    assert (link.note_transfer(1, 0, now=4), link.rate) == (True, fewest / 4)


@pytest.mark.parametrize("waits", [(4, 0.0625, 0.0625), (0.0625, 4, 0.0625), (0.0625, 0.0625, 0.0625)])
def test_fewer_bytes_make_a_measurement_once_they_are_slow_without_their_longest_wait(waits):
    link = LinkSpeed()
    link.note_transfer(1024 * KIB, 8, now=8)
    assert [link.note_transfer(100, seconds, now=9) for seconds in waits] == [False, False, True]
    assert link.rate == 300 / sum(waits)


@pytest.mark.parametrize(("pause", "is_measured"), [(4.9, True), (5.1, False)])
def test_an_unfinished_measurement_is_discarded_after_five_seconds(pause, is_measured):
    link = LinkSpeed()
    link.note_transfer(KIB, 1, now=100)
    assert link.note_transfer(20 * KIB, 0, now=100 + pause) is is_measured


def test_further_bytes_do_not_keep_an_unfinished_measurement_alive():
    link = LinkSpeed()
    link.note_transfer(KIB, 1, now=100)
    assert not any(link.note_transfer(KIB, 0, now=now) for now in range(103, 200, 3))


def test_a_link_is_measured_although_each_wait_outlasts_a_measurement():
    link = LinkSpeed()
    assert [link.note_transfer(600, 6, now=now) for now in (6, 12)] == [False, True]
    assert link.rate == 100


async def test_no_page_overtakes_one_that_waits():
    assert Budget().ask(Page(), Page(), Page(900 * KIB), Page(), Page(100 * KIB)) == [True] * 3 + [False] * 2


@pytest.mark.parametrize(
    ("make", "count"),
    [
        (Page, 3),
        (lambda: Page(follows=True), 3),
        (lambda: Page(64 * KIB), 80),
        (lambda: Page(65 * KIB), 47),
        (first_page, 8),
        (lambda: Page(0, count=FIRST_PAGE + 1), 4),
        (lambda: Page(count=FIRST_PAGE), 24),
        (lambda: Page(events_left=16), 12),
        (lambda: Page(matching_part=0.5), 6),
        (lambda: Page(matching_part=0.5, events_left=64), 3),
        (lambda: Page(10 * PAGE_BYTES), 3),
        (lambda: Page(count=1, event_size=2 * PAGE_BYTES), 1),
        (lambda: Page(count=1, event_size=9 * PAGE_BYTES), 1),
    ],
)
async def test_small_pages_have_five_mebibytes_and_large_ones_three(make, count):
    assert Budget().room_for(make) == count


async def test_small_pages_do_not_wait_for_large_ones_but_share_the_total():
    budget = Budget()
    assert budget.room_for(Page) == 3
    assert budget.room_for(lambda: Page(64 * KIB)) == 32


async def test_a_reader_always_gets_one_page_and_goes_before_subscriptions():
    budget = Budget()
    following, reading = [Page(follows=True) for _ in range(3)], [Page(), Page()]
    small_follower = Page(100 * KIB, follows=True)
    assert budget.ask(*following, *reading) == [True, True, True, True, False]
    budget.answer(following[0])
    assert budget.ask(small_follower) == [False]
    budget.answer(following[1])
    assert (reading[1] in budget.sent, small_follower in budget.sent) == (True, False)


async def test_a_subscription_leaves_room_that_a_reader_waits_for_but_always_gets_one_page():
    budget = Budget()
    assert budget.ask(Page(), Page(), Page(500 * KIB), Page()) == [True, True, True, False]
    assert budget.ask(Page(100 * KIB, follows=True), Page(100 * KIB, follows=True)) == [True, False]
    assert budget.ask(Page(KIB), Page(KIB, follows=True)) == [True, True]


async def test_a_page_without_a_cursor_is_a_read():
    budget, page = Budget(), Page()
    page.operation.cursor = None
    budget.room_for(lambda: Page(follows=True))
    assert budget.ask(page) == [True]


async def test_the_probe_for_filters_costs_nothing():
    budget = Budget()
    budget.room_for(first_page)
    assert budget.admit(SimpleNamespace(operation=CheckFilterSupport()))


@pytest.mark.parametrize(
    ("sizes", "count"),
    [
        ([0], 16),
        ([0] * 20, 640),
        ([160 * KIB], 5),
        ([0] * 20 + [16 * KIB], 40),
        ([0] * 20 + [16 * KIB, 0], 80),
    ],
)
async def test_the_guess_for_first_pages_rises_at_once_and_falls_slowly(sizes, count):
    budget = Budget()
    for size in sizes:
        budget.ask(page := first_page())
        budget.answer(page, FIRST_PAGE * size)
    assert budget.room_for(first_page) == count


@pytest.mark.parametrize("changes", [{"count": FIRST_PAGE}, {"event_size": 0}])
async def test_other_pages_do_not_change_the_guess(changes):
    budget = Budget()
    budget.ask(page := Page(**changes))
    budget.answer(page)
    assert budget.room_for(first_page) == 8


async def test_on_a_slow_link_pages_get_what_it_carries_in_a_second():
    budget = Budget(rate=256 * KIB)
    assert budget.ask(large := Page(), Page(128 * KIB)) == [True, False]
    assert budget.sent[large] == 16
    assert budget.room_for(lambda: Page(64 * KIB)) == 4
    assert Budget(rate=256 * KIB).room_for(lambda: Page(128 * KIB)) == 2


async def test_on_a_very_slow_link_a_large_page_has_one_event_and_a_small_one_stays_whole():
    budget = Budget(rate=KIB)
    budget.ask(large := Page(), small := Page(64 * KIB))
    assert (budget.sent[large], budget.sent[small]) == (1, 64)


async def test_many_large_pages_that_wait_are_made_smaller():
    budget, pages = Budget(), [Page() for _ in range(3 + 24)]
    budget.ask(*pages)
    budget.answer(pages[0])
    assert budget.sent[pages[3]] == 32


async def test_a_page_that_is_arriving_extends_the_wait_for_those_behind_it():
    budget, pages = Budget(), [Page() for _ in range(3)]
    budget.ask(*pages)
    budget.note_arriving(pages[1].correlation, 7)
    assert [page.extended_to for page in pages] == [None, 7, 7]


async def test_heartbeats_are_sent_only_while_pages_are_under_way(autojump_clock):
    budget = Budget()
    budget.ask(page := Page())
    await trio.sleep_until(budget.heartbeat_due)
    budget.send_heartbeat()
    assert (len(budget.probes), budget.heartbeat_due) == (1, 3)
    budget.answer(page)
    budget.send_heartbeat()
    assert (len(budget.probes), budget.heartbeat_due) == (1, inf)


async def test_a_cancelled_page_that_was_not_sent_frees_its_place():
    budget, pages = Budget(), [Page(), Page(), Page(900 * KIB), Page(), Page(100 * KIB), Page(900 * KIB)]
    budget.ask(*pages)
    for page in pages[2:4]:
        page.state = QUEUED
    budget.forget(pages[3])
    assert [page in budget.sent for page in pages[3:]] == [False, True, False]
    budget.forget(pages[2])
    assert pages[5] in budget.sent


async def test_a_cancelled_page_that_was_sent_counts_until_its_response_or_that_of_a_probe():
    budget, pages = Budget(), [Page() for _ in range(6)]
    budget.ask(*pages[:3])
    budget.forget(pages[0])
    assert budget.probes == []
    budget.ask(*pages[3:])
    budget.forget(pages[1])
    assert (len(budget.probes), len(budget.sent)) == (1, 3)
    budget.answer(Page())
    assert len(budget.sent) == 3
    budget.note_answer(budget.probes[0], 0)
    assert (len(budget.probes), len(budget.sent)) == (2, 4)
    budget.answer(pages[1])
    budget.note_answer(budget.probes[1], 0)
    assert (len(budget.probes), len(budget.sent)) == (2, 5)


async def test_a_page_that_was_answered_causes_no_probe_when_it_is_cancelled():
    budget = Budget()
    budget.ask(page := Page())
    budget.answer(page)
    budget.room_for(Page)
    budget.forget(page)
    assert budget.probes == []
