"""Compares the source with the target, for `find_differences`. Start with `../check.py`."""
