"""A scavenge in one go."""

from trio_extreme.embedded.requests.scavenging import scavenge_in_steps


def scavenge(store):
    """Return how many bytes were removed."""
    saved = 0
    steps = scavenge_in_steps(store)
    while True:
        try:
            saved += next(steps)
        except StopIteration as last:
            return saved + last.value
