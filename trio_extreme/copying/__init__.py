"""Moving to another server: `open_copier` copies what programs have written, `find_differences` checks the result."""

from trio_extreme.copying.check import Difference, find_differences
from trio_extreme.copying.checkpoints import move_checkpoints, translate_checkpoint
from trio_extreme.copying.copier import Copier, CopyStatus, open_copier

__all__ = [
    "Copier",
    "CopyStatus",
    "Difference",
    "find_differences",
    "move_checkpoints",
    "open_copier",
    "translate_checkpoint",
]
