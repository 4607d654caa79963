from hypothesis import given, strategies as st

from trio_extreme.embedded.storage.cache import Cache


@given(st.lists(st.tuples(st.sampled_from(["a", "bb", "ccc", "d" * 300]), st.booleans())))
def test_a_cache_replaces_and_forgets_values_and_stays_within_its_limit(steps):
    cache = Cache(450)
    for number, (name, puts) in enumerate(steps):
        if puts:
            cache.put(name, number)
        else:
            cache.forget(name)
        assert cache.get(name) == (number if puts and len(name) < 300 else None)
        assert cache._size == sum(200 + len(name) for name in cache._values) <= 450


def test_the_least_recently_used_value_is_dropped_first():
    cache = Cache(3 * 201)
    for number, name in enumerate("abc"):
        cache.put(name, number)
    assert cache.get("a") == 0
    cache.put("d", 3)
    assert [cache.get(name) for name in "abcd"] == [0, None, 2, 3]
