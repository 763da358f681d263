"""Binds include/weightmesh/course.h, the C library's schedule of syncs.

A *replica* is one copy of the model in a training *run*. It may take several *local steps* between
two *rounds*, in which it syncs with the others. The *course* counts the run's steps, and decides
when a replica syncs, skips steps to keep up, or ends its warm-up. Mesh describes what has happened
in an Event, calls `drive`, and reads the resulting Plan. If a round is due, the library performs it
within that call, and calls back at each *stage* so that Python can prepare the weights and apply
the result.

The stages of a step with a round come in this order:

1. PREPARE: Python makes the weights ready, and the library then exchanges them.
2. EXCHANGE: the round is over, and Python describes its result in the event.
3. FOLLOW: the learning rate schedulers follow the plan's step.
4. FINISH: the plan is complete.

The stages RECORD and NOTICE may come with any event. A *fragment* is the part of the model that one
round syncs, and the *warm-up* is the start of the run, in which syncs are frequent and have no
outer step.
"""

from __future__ import annotations

import ctypes
import enum
import logging
import math
from time import monotonic
from typing import Any, Callable
from collections.abc import Iterable, Iterator

from . import declarations as c
from . import library as _library

_log = logging.getLogger("weightmesh")

AUTO = "auto"
STEP_MAX = 2**47  # the limit that the library sets for steps
_MARKS = ctypes.c_uint64 * c.MARKS

# A *record* is the saved state of a course. This is its JSON, for checkpoints and for joiners.
Saved = dict[str, Any]


class Mark(enum.IntEnum):
    """The index of a *mark*: a number that travels with the weights, like a max-register.

    Every replica keeps the largest value that it has seen. The first three marks are the library's.
    """

    RATE_HIGH = 3  # the highest learning rate among the replicas, as _mesh/lr_monitor.py encodes it
    RATE_LOW = 4  # the lowest
    STOP = 5  # 1: a replica has asked all to stop


# The highest bit of RATE_HIGH, which the rate's encoding never reaches. It says that some replica
# keeps *shadow* weights, such as an EMA of the model, in its `state`.
HAS_SHADOWS = 2**63


_NO_EVENT = c.Event()
# The one C callback for all calls. Its context is the Python function to run.
_on_stage = c.ON_STAGE(lambda stage, function: _library.object_at(function)(stage))


class Course:
    """The sync schedule of one replica. It also fills in the related fields of `options`.

    The other arguments are Mesh's local_steps, local_steps_from, outer_rate and outer_momentum.
    Raises ValueError if one of them is invalid.
    """

    def __init__(
        self,
        options: c.Options,
        steps: int | str | None,
        begin: int | None,
        rate: float | None,
        momentum: float | None,
    ) -> None:
        if steps not in (None, AUTO) and (isinstance(steps, str) or not _is_whole(steps, 1)):
            raise ValueError(
                f"local_steps is {steps!r}; it must be a whole number, 1 or more, or {AUTO!r}"
            )
        if begin is not None and not _is_whole(begin, 0):
            raise ValueError(f"local_steps_from is {begin!r}; it must be a whole number, 0 or more")
        # One bit for each of these that the user has given. The library chooses the others.
        optional = begin, rate, momentum
        given_bits = sum(1 << bit for bit, each in enumerate(optional) if each is not None)
        given = c.CourseOptions(
            local_steps=c.LOCAL_STEPS_AUTO if steps == AUTO else int(steps or 0),
            given=given_bits,
            local_steps_from=int(begin or 0),
            outer_rate=float(rate or 0),
            outer_momentum=float(momentum or 0),
        )
        self.has_local_steps, self.is_auto = steps is not None, steps == AUTO
        # The owner sets these two callbacks. The first gets records from other replicas.
        self.fetch_records: Callable[[], Iterable[Saved | None]] = list
        self.show_notice: Callable[[str], None] = _log.warning
        self._course = c.Course()  # opaque memory for the library's state
        self._lap_began = monotonic()
        self._raised = _MARKS()  # the marks raised since the last event
        # The library overwrites these three in each call.
        self.event, self.plan, self.call = c.Event(), c.Plan(), c.Drive(on_stage=_on_stage)
        self.call.event, self.call.plan = ctypes.pointer(self.event), ctypes.pointer(self.plan)
        _check(_library.library().weightmesh_course_init(self._course, given, options))
        # The library has pointed `settings` into its own memory. Assigning it makes a copy.
        options.settings = options.settings
        # This event changes nothing, but fills in the first `plan`.
        self.drive(c.EventKind.MARKS)

    def drive(
        self,
        kind: c.EventKind,
        stages: Iterator[None] | None = None,
        stop: int | None = None,
        **more: Any,
    ) -> c.Plan:
        """Reports an event, and returns the new `plan`. `more` is passed to `describe`.

        `stop` is the step at which the script's present loop ends. The generator `stages` is
        advanced once at each of the stages PREPARE, EXCHANGE, FOLLOW and FINISH. Signal handlers
        must not raise during this call: see waiting.py.
        """
        errors: list[BaseException] = []

        def on_stage(stage: int) -> bool:
            try:
                self._do_stage(stage, stages)
            except BaseException as error:  # an exception cannot unwind through C
                errors.append(error)
            return bool(errors)

        call, outer_context = self.call, self.call.context
        # Clear the event in place, because the library has its address.
        ctypes.memmove(ctypes.byref(self.event), ctypes.byref(_NO_EVENT), ctypes.sizeof(c.Event))
        self.describe(kind=kind, has_stop=stop is not None, **more)
        self.event.stop = math.ceil(min(max(stop or 0, 0), STEP_MAX))
        if kind < c.EventKind.AFTER_ENTRY:  # the later kinds bring the marks of their own result
            self._hand_over_marks()
        call.context = id(on_stage)
        status = _library.library().weightmesh_course_drive(self._course, call)
        call.context = outer_context  # calls nest if a signal handler saves within a step
        if errors:
            raise errors.pop()
        _check(status)
        return self.plan

    def describe(self, record: Saved | None = None, **fields: Any) -> None:
        """Sets fields of the present event."""
        if record is not None:
            fields["record"] = ctypes.pointer(_read_record(record))
        for name, value in fields.items():
            setattr(self.event, name, value)

    def _do_stage(self, stage: int, stages: Iterator[None] | None) -> None:
        """Serves one callback of the library: shows a notice, fetches a record, or runs a stage."""
        if stage == c.Stage.NOTICE:
            self.show_notice(self.plan.notice.decode())
        elif stage == c.Stage.RECORD:  # a sharded model gives one record for each shard
            records = [_read_record(saved) for saved in self.fetch_records() if saved]
            if records:
                # Only the first mark and the length of the warm-up are taken from the records.
                marks = [max(each.marks[0] for each in records)]
                warm_up = max(each.warm_up_steps for each in records)
                self.describe({"step": 0, "marks": marks, "warm_up": warm_up})
        elif stages is not None:
            next(stages, None)
        if stage == c.Stage.PREPARE:
            # Marks that this stage has raised must still travel with this round.
            self._hand_over_marks()

    def _hand_over_marks(self) -> None:
        """Moves the newly raised marks into the present event."""
        self.event.marks = self._raised
        self._raised = _MARKS()

    @property
    def step(self) -> int:
        return int(self.plan.step)

    @property
    def marks(self) -> list[int]:
        """The present marks, including those that the library has not been told of yet."""
        return list(map(max, self.plan.marks[:], self._raised[:]))

    def raise_mark(self, mark: Mark, value: int) -> None:
        """Raises a mark to at least `value`. The next sync sends it."""
        self._raised[mark] = max(self._raised[mark], value)

    def lap(self) -> float:
        """The seconds since the last call, as with a stopwatch."""
        began, self._lap_began = self._lap_began, monotonic()
        return max(self._lap_began - began, 0)

    def add_to_lap(self, seconds: float) -> None:
        """Makes the next `lap` longer by `seconds`."""
        self._lap_began -= seconds

    def streaming(self) -> c.Streaming:
        """The present settings of local steps, for the library's outer optimizer."""
        streaming = c.Streaming()
        _check(_library.library().weightmesh_course_streaming(self._course, streaming))
        return streaming

    def record(self) -> Saved:
        """The state of the schedule, for a checkpoint or a joiner. The keys are a stored format."""
        record = c.Record()
        _check(_library.library().weightmesh_course_record(self._course, record))
        means = record.loss_means[: record.loss_mean_count]
        return {
            "step": record.step,
            "marks": record.marks[:],
            "options": [record.local_steps, record.fragments],
            "warm_up": record.warm_up_steps,
            # The course's summary of the loss so far: its first value, and means over stretches of
            # steps.
            "curve": [record.first_loss if means else None, means, record.loss_stretch],
        }


def _read_record(saved: Saved) -> c.Record:
    """The inverse of Course.record. Records of earlier releases lack some keys."""
    record = c.Record(step=saved["step"], marks=tuple(saved.get("marks", ())))
    record.local_steps, record.fragments = saved.get("options", (0, 0))
    record.warm_up_steps = saved.get("warm_up", 0)
    first, means, record.loss_stretch = saved.get("curve", (None, (), 0))
    record.first_loss, record.loss_means = first or 0, tuple(means)
    record.loss_mean_count = len(means)
    return record


def _is_whole(value: Any, least: int) -> bool:
    """Whether the value is a whole number from `least` on that fits into the library's fields."""
    return bool(int(value) == value and least <= value < 2**63)


def _check(status: int) -> None:
    if status != c.OK:
        raise ValueError(_library.message(None))
