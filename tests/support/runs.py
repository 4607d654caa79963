"""Frames in runs, as the reader files them, and back."""

from itertools import groupby


def runs_of(frames):
    """As they come where all of these are in one chunk."""
    return [(*header, [frame[3] for frame in some]) for header, some in groupby(frames, lambda frame: frame[:3])]


def frames_of(runs):
    """Each by itself."""
    return [(command, flags, correlation, body) for command, flags, correlation, bodies in runs for body in bodies]


def deliver(slot, frames):
    """Cut frames as the reader does with one chunk."""
    for run in runs_of(frames):
        slot.deliver(run)
