"""Imports Lightning as `pl`, under the name that the script uses.

Lightning is installed as lightning.pytorch, as pytorch_lightning, or as both. Their classes are not
interchangeable.
"""

from __future__ import annotations

import importlib.util
import sys
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    import lightning.pytorch as pl
elif "lightning.pytorch" not in sys.modules and (
    "pytorch_lightning" in sys.modules or importlib.util.find_spec("lightning") is None
):
    import pytorch_lightning as pl
else:
    import lightning.pytorch as pl

__all__ = ["callbacks_of", "pl"]

T = TypeVar("T")


def callbacks_of(trainer: Any, kind: type[T]) -> list[T]:
    """The Trainer's callbacks of this class. Lightning's annotations lack Trainer.callbacks."""
    return [each for each in trainer.callbacks if isinstance(each, kind)]
