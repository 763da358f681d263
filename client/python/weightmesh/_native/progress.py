"""Progress: how far the run is. It travels with the weights.

A *mark* is a number of which every replica keeps the largest that it has heard.
"""

from __future__ import annotations

import enum
from typing import NamedTuple, Sequence

from .library import MARKS

STEP_MAX = 2**47


class Mark(enum.IntEnum):
    """The first three belong to the library's course."""

    RATE_HIGH = 3  # see _rates.py
    RATE_LOW = 4
    STOP = 5  # 1: a replica has asked all to stop


class Progress(NamedTuple):
    step: int = 0
    marks: Sequence[int] = (0,) * MARKS
