"""Plain values: events, positions, settings, filters, metadata. Only `certificate_files.py` reads files."""
