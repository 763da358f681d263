"""Benchmarks of how much one slow link harms a job: eight machines at 100 Mbit/s, one at 10.

A replica on a slow link takes part in only a fraction of the gossip exchanges, its *share*. The
other replicas should keep their speed and their loss. So most scenarios run twice under `weightmesh
run`, with and without the slow link. Each machine is a network namespace on this host.

model_bench.py checks each scenario's `needs` and calls its `measure`. Each result is a Row: a
measured figure and its *bar*, the limit that the figure should meet (None: no limit).
"""

from __future__ import annotations

import json
import statistics
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Callable
from collections.abc import Sequence

from job_scenarios import SiteMachines, all_reduce_seconds, outputs_of
from machines import CHECKOUT, Machines, address
from rows import Row

_COUNT = 8
_MBIT = 100
_SLOW_MBIT = 10
_SLOWEST_MBIT = 2
# For the scenarios that time a round.
_ROUND_MEGABYTES = 2
_ROUND_STEPS = 64
_SETTLING_STEPS = 18  # the trainer leaves out two more
_WHAT = f"{_COUNT} machines at {_MBIT} Mbit/s by the launcher, one at {_SLOW_MBIT}"
_TRAINER = Path(__file__).resolve().with_name("measured_trainer.py")


def _slow_down(machines: Machines) -> None:
    machines.set_rates(_COUNT - 1, _SLOW_MBIT, _SLOW_MBIT)


def _launch(machines: Machines, build: Path, words: Callable[[int], Sequence[object]]) -> list[str]:
    launcher = [sys.executable, "-B", "-m", "weightmesh", "run"]
    roles = [f"--replicas={machines.count}", *[f"--join={address(0)}"] * (machines.count - 1)]
    commands = [[*launcher, role, *words(k)] for k, role in enumerate(roles)]
    return outputs_of(machines, commands, build)


def _trainer_words(
    megabytes: int, steps: int, pause_seconds: float = 0, settling_steps: int = 0
) -> list[object]:
    """The arguments of measured_trainer.py."""
    return [megabytes, steps, pause_seconds, settling_steps]


def _mean_of_fast(build: Path, has_slow: bool, key: str, *words: object) -> float:
    """Runs measured_trainer.py, and averages its figure `key` over the fast machines."""
    with SiteMachines([_COUNT], _MBIT, uplink_mbit=0) as machines:
        if has_slow:
            _slow_down(machines)
        outputs = _launch(machines, build, lambda _: [_TRAINER, *words])
    results: list[dict[str, float]] = [json.loads(output) for output in outputs]
    if (arrived := min(each["arrived"] for each in results)) < 0.99:
        raise RuntimeError(f"only {arrived:.0%} of the segments arrived")
    return float(statistics.mean(each[key] for each in results[:-1]))


def _round_seconds(build: Path, has_slow: bool) -> float:
    words = _trainer_words(_ROUND_MEGABYTES, _ROUND_STEPS, settling_steps=_SETTLING_STEPS)
    return _mean_of_fast(build, has_slow, "seconds", *words) / _ROUND_STEPS


@dataclass(frozen=True)
class SlowRound:
    """The time of one gossip exchange (round) of a 2 MB model, after 20 rounds to settle."""

    name: str = "shares-round"

    needs = ("networks", "module:torch")

    def measure(self, build: Path) -> list[Row]:
        equal = _round_seconds(build, has_slow=False)
        slow = _round_seconds(build, has_slow=True)
        with SiteMachines([_COUNT], _MBIT, uplink_mbit=0) as machines:
            _slow_down(machines)
            gloo = all_reduce_seconds(machines, build, _ROUND_MEGABYTES, steps=3)
        rows = []
        for name, against, other, bar in (
            ("slow", "none slow", equal, 1.3),
            ("gloo", "gloo's all-reduce", gloo, 0.15),
        ):
            detail = f"a round against {against}: {slow:.3f} against {other:.3f} s"
            rows += [Row(f"{self.name}-{name}", _WHAT, slow / other, "less", bar, detail, against)]
        return rows


@dataclass(frozen=True)
class EqualRound:
    """SlowRound without the slow link, for comparing two revisions."""

    name: str = "shares-equal"

    needs = ("networks",)

    def measure(self, build: Path) -> list[Row]:
        seconds = _round_seconds(build, has_slow=False)
        what = f"{_COUNT} machines at {_MBIT} Mbit/s"
        figure = seconds / (8 * _ROUND_MEGABYTES / _MBIT)
        detail = f"a round takes {seconds:.3f} s"
        return [Row(self.name, what, figure, "less", None, detail, "one model on the link")]


@dataclass(frozen=True)
class SlowLocalSteps:
    """The steps between syncs that "auto" chooses for 20 MB, where the links are the limit."""

    name: str = "shares-auto"

    needs = ("networks",)

    def measure(self, build: Path) -> list[Row]:
        words = _trainer_words(megabytes=20, steps=2500, pause_seconds=0.02)
        equal, slow = (
            _mean_of_fast(build, has_slow, "local_steps", *words, "--auto")
            for has_slow in (False, True)
        )
        detail = f"the others' local steps: {slow:.0f} against {equal:.0f}"
        return [Row(self.name, _WHAT, slow / equal, "less", 1.5, detail, "none slow")]


@dataclass(frozen=True)
class SlowLoss:
    """The final loss of the example GPT with "auto", with and without the slow machine."""

    name: str = "shares-loss"

    needs = ("networks", "module:torch")

    def measure(self, build: Path) -> list[Row]:
        without, with_slow = self._loss(build, _COUNT - 1), self._loss(build, _COUNT)
        detail = f"the GPT's loss: {with_slow:.3f}, and {without:.3f} without the slow machine"
        return [Row(self.name, _WHAT, with_slow - without, "less", 0.005, detail)]

    def _loss(self, build: Path, count: int) -> float:
        script = CHECKOUT / "client/python/examples/char_gpt.py"
        words = [f"WORLD_SIZE={count}", sys.executable, script, "--local-steps=auto"]
        with SiteMachines([count], _MBIT, uplink_mbit=0) as machines:
            if count == _COUNT:
                _slow_down(machines)
            outputs = _launch(machines, build, lambda k: ["env", f"RANK={k}", *words])
        return float(outputs[0].split()[-2])


@dataclass(frozen=True)
class LongAlone:
    """The final loss if the slow link has 2 Mbit/s, so its syncs are hundreds of steps apart."""

    name: str = "shares-alone"

    needs = ("networks", "module:torch")

    def measure(self, build: Path) -> list[Row]:
        without, with_slow = self._loss(build, _COUNT - 1), self._loss(build, _COUNT)
        what = f"{_COUNT} machines at {_MBIT} Mbit/s, one at {_SLOWEST_MBIT}; 30 local steps"
        detail = f"the loss: {with_slow:.3f}, and {without:.3f} without the slow machine"
        return [Row(self.name, what, with_slow - without, "less", 0.005, detail)]

    def _loss(self, build: Path, count: int) -> float:
        script = _TRAINER.with_name("letters_trainer.py")
        with SiteMachines([count], _MBIT, uplink_mbit=0) as machines:
            if count == _COUNT:
                machines.set_rates(_COUNT - 1, _SLOWEST_MBIT, _SLOWEST_MBIT)
            return float(_launch(machines, build, lambda k: [script, k])[0])


ShareScenario = SlowRound | EqualRound | SlowLocalSteps | SlowLoss | LongAlone
SHARES = (SlowRound(), EqualRound(), SlowLocalSteps(), SlowLoss(), LongAlone())
