"""Reads a server or a backup through one interface, and recognises system streams. Start with `servers.py`."""
