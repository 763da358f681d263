"""Averaging: a global average of all replicas (a *consensus*), and what they copy after one.

The library averages the weights. Its members then stay a group, within which Python copies what is
never averaged: buffers, frozen parameters, and *shadows* of the weights such as an EMA.
"""

from __future__ import annotations

import logging
from time import monotonic
from typing import Any, Callable, NamedTuple

from .._native import declarations as c
from .._native.course import HAS_SHADOWS, Mark
from .._native.result import Result
from .._native.transfer import TransferError
from .training import Stages, Sync, Training
from .writer import announce

_log = logging.getLogger("weightmesh")


class _Group(NamedTuple):
    """The members of the last consensus."""

    transfer_id: int  # of their next copy
    replicas: int


class Averaging:
    """All ranks of a replica call its methods together."""

    def __init__(self, training: Training) -> None:
        self.lacks_training = False  # the last consensus found that better weights have left
        self._training = training
        self._group: _Group | None = None  # None: the last consensus has failed
        self._union: set[str] | None = None  # the result of `union_over_replicas` since then

    def agree(
        self, epsilon: float | None, seconds: float | None, stop: int | None, saves: bool
    ) -> bool:
        """Mesh.consensus. `stop` is the step that it is meant for, if known.

        With `saves` a checkpoint follows, which makes some warnings needless.
        """
        training, end = self._training, monotonic() + (seconds or 0)
        was_untouched = training.has_untouched_global_model()
        is_equal, is_early = self._agree_once(epsilon, seconds, stop, saves)
        # The others may have been waiting at an earlier step. Then they are met again at `stop`.
        while is_equal and is_early and (not seconds or (seconds := end - monotonic()) > 0.001):
            is_equal, is_early = self._agree_once(epsilon, seconds, stop, saves)
        training.sample = training.weights.sample(is_after_call=True) if was_untouched else None
        return is_equal

    def _agree_once(
        self, epsilon: float | None, seconds: float | None, stop: int | None, saves: bool
    ) -> tuple[bool, bool]:
        """Returns whether it has succeeded, and weightmesh_agreement.is_early."""
        training, course = self._training, self._training.course
        if self._shadows():  # the consensus tells all replicas
            course.raise_mark(Mark.RATE_HIGH, course.marks[Mark.RATE_HIGH] | HAS_SHADOWS)
        plan = training.drive(c.EventKind.BEFORE_CONSENSUS, stop=stop)
        if plan.advice == c.Advice.MISSED and not (saves and stop < plan.step):
            _log.warning("no consensus: the other replicas have had that of step %d already", stop)
        if plan.advice != c.Advice.AGREE:  # for LOOP_LAGS the course has logged the reason
            return plan.advice == c.Advice.ALREADY_EQUAL, False
        began = monotonic()
        result = self._average_weights(epsilon, seconds)
        self.lacks_training = result.lacks_training
        if not result.in_mesh:
            if not saves:
                _log.warning(
                    "no consensus in step %d: this replica is alone. Save its own weights, as "
                    "mesh.save does",
                    course.step,
                )
            return False, False
        if result.is_unchanged:
            return training.version_tracker.version().is_agreed, False
        is_equal = self._copy_the_rest(result) and not result.is_apart
        if is_equal:
            training.version_tracker.note_consensus(monotonic() - began, result.is_half)
            announce(training.version_tracker)
        training.share(in_step=False)
        return is_equal, result.is_early

    def _average_weights(self, epsilon: float | None, seconds: float | None) -> Result:
        training, course, replica = self._training, self._training.course, self._training.replica

        def stages(sync: Sync) -> Stages:
            training.follow(sync)
            yield

        training.share(in_step=False)
        with training.weights.lent():
            training.report_loads()
            if replica.options.fragments:
                replica.set_streaming(course.streaming())
            result: Result = replica.agree(course.plan, epsilon, seconds)
            sync = training.describe(result, course.step, fetches_blob=True)
            sync.event["agreed_step"] = result.agreed_step
            sync.event["has_agreed"] = result.agreed and not result.is_apart
            training.drive(c.EventKind.AFTER_CONSENSUS, stages(sync), **sync.event)
        course.lap()
        return result

    def _copy_the_rest(self, result: Result) -> bool:
        """Makes equal what the library has not averaged. Returns whether the models are equal."""
        training, totals = self._training, self._training.replica.totals
        self._group = self._union = None
        if not result.agreed:
            return False
        self._group = _Group(totals.lineage ^ totals.last_round << 20, result.agreed_replicas)
        is_equal = self._within_group(training.handover.equalize, training.course.step)
        if result.agreed_replicas > 1 and result.marks[Mark.RATE_HIGH] & HAS_SHADOWS:
            self._within_group(self._average_shadows)
        return is_equal

    def _shadows(self) -> Any:
        return self._training.weights.shadows(self._training.state.parts())

    def _average_shadows(self, transfer_id: int, replicas: int) -> None:
        training, shadows = self._training, self._shadows()
        if shadows is not None:
            from .._model.optimizers.shadow_sync import common_shadows  # it needs PyTorch

            terms = training.own_steps, training.replica.options, transfer_id, replicas
            shadows.take(training.weights.holders.on_first(lambda: common_shadows(shadows, *terms)))
        training.own_steps = 0

    def take_best(self, score: float | None) -> bool:
        """Mesh.take_best."""
        is_done = self._within_group(self._training.handover.take_best, score)
        self._training.is_replaced |= is_done
        return is_done

    def union_over_replicas(self, names: set[str]) -> set[str]:
        """These names, and those that the other replicas of the last consensus give."""
        if self._union is not None:  # the others may not save twice
            return names | self._union
        common: set[str] = set()
        known = -1
        while len(common) > known:
            known = len(common)
            if not self._within_group(self._training.handover.add_names, names, common):
                break
        self._union = names.union(*self._training.replica.on_all(lambda: common))
        return self._union

    def _within_group(self, copy: Callable[..., None], *arguments: object) -> bool:
        """Calls copy(transfer_id, replicas, *arguments). Returns whether that has worked."""
        replica, group = self._training.replica, self._group
        if group is None:
            return False
        self._group = group._replace(transfer_id=group.transfer_id + 1)

        def act() -> None:
            with replica.waiting:
                copy(*group, *arguments)

        try:
            replica.on_all(act)
        except TransferError as error:
            text = "the replicas could not copy one's model to all after the consensus: %s"
            _log.warning(text, error)
            return False
        return True
