"""The settings for the peer. They are not in `library`, which loads listeners that `memory` would count."""

from trio_extreme import Settings


def settings(port: int) -> Settings:
    """How the library is connected here: as its defaults are."""
    return Settings(host="127.0.0.1", port=port, username="admin", password="changeit")
