"""Warns when the copies of a model, the *replicas*, train with different learning rates.

That happens when a slow replica skips steps to keep up, and its scheduler does not. No extra
message is sent to detect it. Each replica writes its rate into two *marks*, which are numbers that
travel with the weights in each sync, and of which every replica keeps the maximum. One mark yields
the highest rate in the run. The other holds the complement, and so yields the lowest. A Course, the
replica's schedule of syncs, holds the marks.
"""

from __future__ import annotations

import logging
import math

from .._base.advice import ABOUT_MESH_CALLS
from .._native.course import HAS_SHADOWS, Course, Mark

_log = logging.getLogger("weightmesh")

_EVERY_STEPS = 4  # reading the rates in every step would slow down tiny steps
# A rate is quantized to a logarithmic level. A mark is `step * _LEVELS + level`, so the newest step
# always wins the maximum.
_LEVELS = 2**16
_LEVELS_A_DOUBLING = 64  # a resolution of about 1 %
_MISMATCH_RATIO_MIN = 1.2  # far above that resolution
# A mismatch must be seen this many times in a row. A single one is normal at a milestone of a
# schedule, where one step of difference changes the rate.
_MISMATCHES_TO_WARN = 3
_SLOWNESS = "this replica is slower than others"  # how the library's notice begins


class LearningRateMonitor:
    """The rate check of one Mesh. It warns at most once."""

    def __init__(self) -> None:
        self._checked_step = -1  # the step of the last marks that were compared
        self._mismatches = 0  # in a row
        self._first_rate = 0.0
        self._has_changed = False  # this replica's rate is not constant
        self._advice = ""  # a notice that is held back until the rate changes

    def show_notice(self, text: str, rate: float, has_scheduler: bool) -> None:
        """Logs a notice of the library. `rate` is the present learning rate, or 0 if unknown.

        A slow replica skips steps, which harms only a schedule that counts steps by itself. So that
        notice is no warning while the rate is constant, or if a scheduler in `state` skips along.
        """
        is_constant = rate and not self._has_changed
        if text.startswith(_SLOWNESS) and (has_scheduler or is_constant):
            _log.info("%s", text, extra=ABOUT_MESH_CALLS)
            self._advice = "" if has_scheduler else text
        else:
            _log.warning("%s", text, extra=ABOUT_MESH_CALLS)

    def is_due(self, step: int) -> bool:
        """Whether `publish` should be called in this step."""
        return step % _EVERY_STEPS == 0 and self._mismatches < _MISMATCHES_TO_WARN

    def publish(self, rate: float, course: Course) -> None:
        """Writes this replica's rate into the marks."""
        if not 0 < rate < math.inf:
            return
        self._first_rate = self._first_rate or rate
        if rate != self._first_rate:
            self._has_changed = True
        if self._advice and self._has_changed:
            _log.warning("%s", self._advice, extra=ABOUT_MESH_CALLS)
            self._advice = ""
        level = round(_LEVELS // 2 + _LEVELS_A_DOUBLING * math.log2(rate))
        level = min(max(level, 0), _LEVELS - 1)
        flag = course.marks[Mark.RATE_HIGH] & HAS_SHADOWS  # an unrelated bit of the same mark
        base = course.step * _LEVELS
        course.raise_mark(Mark.RATE_HIGH, flag | (base + level))
        course.raise_mark(Mark.RATE_LOW, base + _LEVELS - 1 - level)

    def check_spread(self, course: Course) -> None:
        """Compares the highest and the lowest rate. Call it after each sync."""
        step, high = divmod(course.marks[Mark.RATE_HIGH] & ~HAS_SHADOWS, _LEVELS)
        if step in (0, self._checked_step) or self._mismatches >= _MISMATCHES_TO_WARN:
            return
        self._checked_step = step
        low = _LEVELS - 1 - course.marks[Mark.RATE_LOW] % _LEVELS
        if _rate(high) >= _MISMATCH_RATIO_MIN * _rate(low):
            self._mismatches += 1
        else:
            self._mismatches = 0
        if self._mismatches == _MISMATCHES_TO_WARN:
            _log.warning(
                "in step %d the learning rates of the replicas range from %.2g to %.2g. Give Mesh "
                "the scheduler in `state`, or compute the rate from mesh.steps",
                step,
                _rate(low),
                _rate(high),
            )


def _rate(level: int) -> float:
    """The learning rate for a level. The middle level stands for a rate of 1."""
    return math.pow(2, (level - _LEVELS // 2) / _LEVELS_A_DOUBLING)
