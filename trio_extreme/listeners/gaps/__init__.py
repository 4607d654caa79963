"""Gaps: events that a checkpoint has passed, and for which the present release has a function that they did not get."""
