"""Event types and commands. They use a connection's public calls, and its engine for settings and outages.

Start with `commands.py`, where `decide` is `decide_with` for a single stream.
"""
