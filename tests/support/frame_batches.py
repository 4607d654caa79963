"""Frames in runs, as the reader files them, and back."""


def frames_of(runs):
    """Each by itself."""
    return [(command, flags, correlation, body) for command, flags, correlation, bodies in runs for body in bodies]
