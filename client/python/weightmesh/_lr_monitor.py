"""Notices replicas that train at different learning rates in the same step."""

from __future__ import annotations

import logging
import math

from ._advice import ABOUT_MESH_CALLS
from ._native.course import HAS_SHADOWS, Course, Mark

_log = logging.getLogger("weightmesh")

_EVERY_STEPS = 4
# A rate travels as a level. Both marks hold a step, and below it the level or its complement.
_LEVELS = 2**16
_LEVELS_A_DOUBLING = 64
_MISMATCH_RATIO_MIN = 1.2
# At a milestone of a schedule, one step of difference changes the rate once.
_MISMATCHES_TO_WARN = 3
_SLOWNESS = "this replica is slower than others"


class LearningRateMonitor:
    def __init__(self) -> None:
        self._checked_step = -1
        self._mismatches = 0
        self._first_rate = 0.0
        self._has_changed = False
        self._advice = ""  # it waits for a change of the rate

    def show_notice(self, text: str, rate: float, has_scheduler: bool) -> None:
        """Logs a notice of the library. `rate` is 0 if it is unknown.

        A slow replica skips steps. That harms only a schedule that counts steps by itself, so the
        advice about it is no warning while the rate is constant, or has a scheduler in `state`.
        """
        if text.startswith(_SLOWNESS) and (has_scheduler or (rate and not self._has_changed)):
            _log.info("%s", text, extra=ABOUT_MESH_CALLS)
            self._advice = "" if has_scheduler else text
        else:
            _log.warning("%s", text, extra=ABOUT_MESH_CALLS)

    def is_due(self, step: int) -> bool:
        return step % _EVERY_STEPS == 0 and self._mismatches < _MISMATCHES_TO_WARN

    def publish(self, rate: float, course: Course) -> None:
        if not 0 < rate < math.inf:
            return
        self._first_rate = self._first_rate or rate
        self._has_changed |= rate != self._first_rate
        if self._advice and self._has_changed:
            _log.warning("%s", self._advice, extra=ABOUT_MESH_CALLS)
            self._advice = ""
        level = round(_LEVELS // 2 + _LEVELS_A_DOUBLING * math.log2(rate))
        level = min(max(level, 0), _LEVELS - 1)
        flag = course.marks[Mark.RATE_HIGH] & HAS_SHADOWS
        course.raise_mark(Mark.RATE_HIGH, flag | course.step * _LEVELS + level)
        course.raise_mark(Mark.RATE_LOW, course.step * _LEVELS + _LEVELS - 1 - level)

    def check_spread(self, course: Course) -> None:
        """Call it after an exchange."""
        step, high = divmod(course.marks[Mark.RATE_HIGH] & ~HAS_SHADOWS, _LEVELS)
        if step in (0, self._checked_step) or self._mismatches >= _MISMATCHES_TO_WARN:
            return
        self._checked_step = step
        low = _LEVELS - 1 - course.marks[Mark.RATE_LOW] % _LEVELS
        self._mismatches = (
            self._mismatches + 1 if _rate(high) >= _MISMATCH_RATIO_MIN * _rate(low) else 0
        )
        if self._mismatches == _MISMATCHES_TO_WARN:
            _log.warning(
                "in step %d the learning rates of the replicas range from %.2g to %.2g. Give Mesh "
                "the scheduler in `state`, or compute the rate from mesh.steps",
                step,
                _rate(low),
                _rate(high),
            )


def _rate(level: int) -> float:
    return math.pow(2, (level - _LEVELS // 2) / _LEVELS_A_DOUBLING)
