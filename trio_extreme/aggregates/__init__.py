"""Event types and commands, on the public interface of a connection.

Start with `commands.py`, where `decide` is `decide_with` for a single stream.
"""
