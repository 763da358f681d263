"""Tests when a slow replica, which skips steps, is warned about its learning rate schedule.

A replica that skips steps follows the run's schedule only if its scheduler is in Mesh's `state`. So
it needs a warning if the script changes the rate by hand, and not otherwise. Two replicas run on
threads with a real daemon, and a fake clock makes one of them slow.
"""

import unittest

from meshes import MeshTest, Scheduler, in_threads

import torch


class Slowness(MeshTest):
    def advice(self, rate_of_step, state=dict):
        """Returns the log levels of the slowness message, if one replica is three times slower."""

        def work(k):
            model = torch.nn.Linear(2, 2)
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            options = {"local_steps": 12, "local_steps_from": 0, "replicas_min": 2}
            with self.mesh(model, f"r{k}", state=state(), **options) as mesh:
                for step in mesh.until(96):
                    self.clock.seconds += 1 + 2 * k
                    optimizer.param_groups[0]["lr"] = rate_of_step(step)
                    model(torch.randn(2)).sum().backward()
                    optimizer.step()
                    mesh.step()

        with self.assertLogs("weightmesh") as logs:
            in_threads(work, 0, 1)
        return [each.levelname for each in logs.records if "is slower than" in each.getMessage()]

    def test_a_constant_rate_needs_no_warning(self):
        self.assertEqual(self.advice(lambda step: 0.01), ["INFO"])

    def test_a_scheduler_in_the_state_needs_none(self):
        self.assertEqual(
            self.advice(lambda step: 1 / (99 + step), lambda: {"s": Scheduler()}), ["INFO"]
        )

    def test_a_rate_that_the_script_changes_gets_one(self):
        self.assertEqual(self.advice(lambda step: 1 / (99 + step)), ["WARNING"])

    def test_so_does_a_rate_that_changes_later(self):
        self.assertEqual(self.advice(lambda step: 0.01 / (1 + step // 72)), ["INFO", "WARNING"])

    def test_so_does_a_rate_that_is_not_known(self):
        self.assertEqual(self.advice(lambda step: 0), ["WARNING"])


if __name__ == "__main__":
    unittest.main()
