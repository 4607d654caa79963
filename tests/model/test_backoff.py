from itertools import islice

from trio_extreme.model.backoff import backoff


def test_delays_double_up_to_the_longest():
    assert list(islice(backoff(0.5, 3), 5)) == [0.5, 1, 2, 3, 3]
    assert list(islice(backoff(0.5, 3, skip=2), 2)) == [2, 3]


def test_any_number_of_attempts_is_possible():
    assert [next(backoff(first, 3, skip=10**6)) for first in (0, 1e-9, 1e300)] == [0, 3, 3]
