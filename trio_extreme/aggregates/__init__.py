"""Event types and commands. They read and append through a connection's public calls, but also use its engine.

Start with `commands.py`, where `decide` is `decide_with` for a single stream.
"""
