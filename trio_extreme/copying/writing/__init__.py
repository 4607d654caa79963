"""Checks that the target is suitable, and writes events and metadata to it. Start with `../writer.py`."""
