"""Tests the warning for replicas that train on the same batches. It must have no false alarms.

Replicas with the same seed would silently waste all but one machine. The library notices that from
their weights, which then differ only by rounding. The tests imitate training with random steps,
under each number format (`wire`) and sync mode. MeshTest starts a real daemon, and its `train` runs
work(mesh, model) on one thread per replica.
"""

from __future__ import annotations

import logging
import time
import unittest
from typing import Any
from unittest import mock

import numpy
from meshes import MeshTest

SLOW_LINK = {"local_steps": 6, "local_steps_from": 0}
SETTINGS: list[dict[str, Any]] = [
    *({"wire": wire} for wire in ("fp32", "bf16", "int8", "mod8", "mod4")),
    *({**SLOW_LINK, "fragments": 3, "wire": wire} for wire in ("fp32", "bf16", "int8", "mod4")),
    SLOW_LINK,
    {"mode": "overlap"},
    {"alpha": 0.01},
]


def make_model() -> dict[str, Any]:
    numbers = numpy.random.default_rng(0)
    return {f"w{k}": numbers.normal(0, 0.1, 1000).astype("float32") for k in range(4)}


class SameData(MeshTest):
    def count_warnings(self, own_share, options, steps=range(40), late_by=0):
        """Trains two replicas, and returns the number of warnings.

        `own_share` is the part of each step that differs between them. Steps below 0 move nothing.
        """

        def work(mesh: Any, model: dict[str, Any]) -> None:
            common, own = (numpy.random.default_rng(k) for k in (1, ord(mesh.replica_name[1])))
            time.sleep(late_by * int(mesh.replica_name[1]))
            for step in steps:
                for value in model.values() if step >= 0 else ():
                    value += 2e-3 * (common.normal(size=1000) + own_share * own.normal(size=1000))
                done = mesh.step()
                while "mode" in options and step == 1 and not done.round:
                    done = mesh.step()  # the first round is still on its way
                if step % 10 == steps[-1] % 10:
                    mesh.consensus()

        return self.count_in(work, f"{own_share} {steps} {options}", options)

    def count_in(self, work: Any, run_id: str, options: dict[str, Any]) -> int:
        with mock.patch.object(logging.getLogger("weightmesh"), "handle") as handle:
            self.train([make_model(), make_model()], work, run_id=run_id, **options)
        return sum("same batches" in call.args[0].getMessage() for call in handle.call_args_list)

    def test_a_difference_in_the_last_bits_does_not_hide_the_same_batches(self) -> None:
        for options in SETTINGS:
            with self.subTest(options):
                self.assertEqual(self.count_warnings(1e-5, options), 2)

    def test_a_slow_first_step_and_a_warm_up_from_zero_do_not_hide_them_in_overlap(self) -> None:
        for steps in range(2), range(-1, 2):
            with self.subTest(steps):
                self.assertEqual(self.count_warnings(1e-5, {"mode": "overlap"}, steps, 0.1), 2)

    def test_batches_that_become_equal_later_are_noticed_despite_dropout(self) -> None:
        def work(mesh: Any, model: dict[str, Any]) -> None:
            common, own = (numpy.random.default_rng(k) for k in (1, ord(mesh.replica_name[1])))
            moves, steps = numpy.zeros((4, 1000)), options.get("local_steps", 1)
            for step in range(130 * steps):
                batch = (own if step < 70 * steps else common).normal(size=moves.shape)
                moves = 0.9 * moves + 1e-3 * (batch + 0.3 * own.normal(size=moves.shape))
                for value, move in zip(model.values(), moves):
                    value += move
                mesh.step()

        # In the mode overlap, timing decides which steps are compared, so it is left out.
        for options in (each for each in SETTINGS if "mode" not in each):
            with self.subTest(options):
                self.assertEqual(self.count_in(work, f"later {options}", options), 2)

    def count_after_one_equal_move(self, run_id: str, move: Any) -> int:
        """With short steps, only the first updates of "auto" are sure to be of the same step."""

        def work(mesh: Any, model: dict[str, Any]) -> None:
            own = numpy.random.default_rng(mesh.seed)
            for step in range(30):
                for value in model.values():
                    value += 1e-3 * (move(value) if step == 0 else own.normal(size=1000))
                self.clock.seconds += 1000  # so long a step makes any link seem fast
                mesh.step()

        return self.count_in(work, run_id, {"local_steps": "auto"})

    def test_with_auto_the_first_update_is_enough(self) -> None:
        signs = numpy.random.default_rng(1).choice([-1, 1], 1000)
        self.assertGreater(self.count_after_one_equal_move("same", lambda _: signs), 0)

    def test_weight_decay_and_a_plain_gradient_are_equal_with_any_batches(self) -> None:
        self.assertEqual(self.count_after_one_equal_move("decay", lambda value: -value), 0)
        self.assertEqual(self.count_after_one_equal_move("plain", lambda _: 1), 0)

    def test_different_batches_raise_no_alarm(self) -> None:
        for options in SETTINGS:
            with self.subTest(options):
                self.assertEqual(self.count_warnings(0.1, options), 0)


if __name__ == "__main__":
    unittest.main()
