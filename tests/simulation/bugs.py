"""Planted bugs: each patches a mistake into the library that it or another client once had.

They show that the simulation can find bugs. Each has a seed that finds it, and that finds nothing without it.
"""

# Importing these registers their bugs.
from tests.simulation import bugs_groups, bugs_scavenged, bugs_sessions, bugs_subscribing, bugs_writing
from tests.simulation.planting import BUGS, KINDS, planted

__all__ = [
    "BUGS",
    "KINDS",
    "bugs_groups",
    "bugs_scavenged",
    "bugs_sessions",
    "bugs_subscribing",
    "bugs_writing",
    "planted",
]
