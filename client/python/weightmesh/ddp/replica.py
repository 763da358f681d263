"""Replica: the Mesh of a script's models. The script counts the steps and owns the rates."""

from __future__ import annotations

import contextlib
import logging
from typing import Any, Callable, Iterator, NamedTuple, cast

import torch

from .._mesh import Mesh
from .._native.library import TELL_COLLECTIVE
from .._native.replica import Request
from .models import Models
from .words import tell

# With fewer exchanges of each weight, a run that has not named its length is told so.
_EXCHANGES_MIN, _FREQUENT_STEPS_MAX = 8, 10
_NO_STOP = 2**46
# These warnings of a Mesh are about calls that the script does not make.
_FOR_PORTED_SCRIPTS = (
    "calls of mesh.step()",
    "each of several optimizers",
    "tensors that are in no Mesh",
    "is too short for",
    "that its loop still counts",
    "this replica is slower than others",
)


class Terms(NamedTuple):
    """Equal on all machines."""

    run_id: str
    founders: int
    offset: int  # the run's step, less the steps that the ranks have counted
    length: int  # the run's last step; 0: unknown
    is_movable: bool


def _concerns_script(record: logging.LogRecord) -> bool:
    return not any(words in record.getMessage() for words in _FOR_PORTED_SCRIPTS)


class Replica(Mesh):
    """is_awaited() ends a step's wait, because that machine waits for this one in a meeting."""

    def __init__(
        self, models: Models, terms: Terms, is_awaited: Callable[[], bool], **options: Any
    ) -> None:
        logging.getLogger("weightmesh").addFilter(_concerns_script)
        self.terms, self._is_awaited = terms, is_awaited
        self._lags_round = False
        modules = models.settle()
        self._optimizers = models.optimizers() if terms.is_movable else []  # for late machines
        with models.thawed(), self._keeping_rates():
            super().__init__(
                modules if len(modules) > 1 else modules[0],
                terms.run_id,
                replicas_min=terms.founders,
                local_steps="auto",
                state={f"optimizer {k}": each for k, each in enumerate(self._optimizers)},
                **options,
            )
        self._first_step = self.steps
        self.model: torch.nn.Module = self._weights.model
        # A summons may come between a forward and a backward pass.
        self._weights.allows_open_graphs = True
        cast(Any, self._training).run_steps = terms.length
        self.poll_request()  # from now on operators may ask

    def reach(self, step: int) -> None:
        """A consensus or a rejoin may have moved the run's step to either side of the script's."""
        target = self.terms.offset + step
        self._waiting.ends_wait = lambda: self.status != "alone" and self._is_awaited()
        try:
            with self._keeping_rates():
                for _ in range(target - self.steps):
                    if self.steps < target:
                        self.step()
        finally:
            self._waiting.ends_wait = bool

    def serve(self) -> None:
        """The machine for which this one waits may need its state, to join again."""
        replica: Any = self._replica
        replica.look()
        replica.serve()

    def _count_step(self, loss: Any) -> Any:
        """After a pause a replica jumps to the others' round. Its step must follow, or it would
        wait for their later steps in each round, and they for it in each collective. The course
        does that only in a loop with a stop."""
        if self._lags_round:
            self._loops.stop = self.terms.length if self.terms.length > self.steps else _NO_STOP
        try:
            result = super()._count_step(loss)  # type: ignore[no-untyped-call,unused-ignore]
        finally:
            self._loops.stop = None
        if result.heard:
            self._lags_round = result.heard >= cast(Any, self._training).course.step
        return result

    def tell_wait(self, seconds: float) -> None:
        cast(Any, self._replica).tell(TELL_COLLECTIVE, seconds)

    def agree(self) -> None:
        with self._keeping_rates():
            self.consensus()

    def poll_request(self) -> Request:
        request: Request = cast(Any, self._replica).poll_request()
        return request

    def report_checkpoint(self, step: int, path: str, error: str | None) -> None:
        ticket = self.poll_request().ticket
        cast(Any, self._replica).report_checkpoint(ticket, self.terms.offset + step, path, error)

    def judge_length(self) -> None:
        steps = self.steps - self._first_step
        is_rare = self.local_steps > max(_FREQUENT_STEPS_MAX, steps / _EXCHANGES_MIN)
        if is_rare and self.terms.founders > 1 and not 0 < self.terms.length <= self.steps:
            tell(
                f"the job has synced too rarely, about every {self.local_steps} of its {steps} "
                f"steps, so its model may be worse than one machine's. With --steps {steps} it "
                "waits for the link"
            )

    @contextlib.contextmanager
    def _keeping_rates(self) -> Iterator[None]:
        rates = [[group.get("lr") for group in each.param_groups] for each in self._optimizers]
        yield
        for optimizer, own in zip(self._optimizers, rates):
            for group, rate in zip(optimizer.param_groups, own):
                if rate is not None:
                    group["lr"] = rate
