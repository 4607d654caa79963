"""A scavenge in one go."""

from trio_extreme.embedded.requests.scavenging import Scavenge


def scavenge(store):
    """Return how many bytes were removed."""
    running = Scavenge(store)
    while not running.step():
        pass
    return running.bytes_saved
