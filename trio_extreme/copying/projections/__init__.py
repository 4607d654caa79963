"""Finds projections and the streams that they have emitted, which a copy omits. Start with `emitted.py`."""
