"""Tests training loops that do not follow the run's step count.

One kind never calls mesh.step, and must get a warning. The other has its own counter, and may train
past the end of the run.

The replicas run in this process with a real daemon.
"""

import itertools
import threading
import unittest
from unittest import mock

import torch

from meshes import MeshTest

END = 400


class WithoutStep(MeshTest):
    def run_loop(self, iterations, trains, step_every=None):
        """Runs a loop that calls mesh.step() every `step_every` iterations.

        An iteration takes one fake second.
        """
        model, seconds = torch.nn.Linear(2, 2), itertools.count()
        self.enterContext(mock.patch("weightmesh._mesh.loops.monotonic", lambda: next(seconds)))
        with self.mesh(model, "r", start_step=0) as mesh:
            for iteration, _ in zip(range(1, iterations + 1), mesh.until(300)):
                if trains:
                    model.bias.data += 1
                if step_every and iteration % step_every == 0:
                    mesh.step()

    def test_a_loop_that_trains_is_warned_once_within_seconds(self):
        with self.assertLogs("weightmesh", "WARNING") as logs:
            self.run_loop(50, trains=True)
        self.assertEqual(len(logs.output), 1)
        self.assertIn("repeated step 0 for 8 iterations", logs.output[0])

    def test_any_loop_is_warned_after_many_iterations(self):
        with self.assertLogs("weightmesh", "WARNING") as logs:
            self.run_loop(1001, trains=False)
        self.assertIn("only mesh.step() advances it", logs.output[0])

    def test_gradient_accumulation_is_no_fault(self):
        with self.assertNoLogs("weightmesh", "WARNING"):
            self.run_loop(1500, trains=False, step_every=128)


class OwnCounter(MeshTest):
    def ends_with(self, make_scheduler, scheduler_first):
        """Lets a replica find its daemon late in the run, so that its step jumps as after a pause.

        Returns its step, its scheduler's step, its rate and its checkpoint's step at the end.
        """
        folder = self.new_folder()

        def enter(name, **options):
            model = torch.nn.Linear(2, 2)
            optimizer = torch.optim.SGD(model.parameters(), 1)
            scheduler = make_scheduler(optimizer)
            state = {"optimizer": optimizer, "scheduler": scheduler}
            options.update(state=state, run_id=folder.name, checkpoint=folder / name)
            mesh = self.mesh(model, name, **options)
            if scheduler_first:
                calls = optimizer.step, scheduler.step, mesh.step
            else:
                calls = optimizer.step, mesh.step, scheduler.step
            return mesh, scheduler, lambda: [call() for call in calls]

        first, _, first_iteration = enter("first")
        late, scheduler, iteration = enter("late", socket_path=folder / "socket")
        for _ in range(END - 50):
            first_iteration()
        (folder / "socket").symlink_to(self.daemon.socket)
        has_joined = threading.Event()

        def go_on():
            if not has_joined.is_set():
                first._replica.exchange(first._training.course)  # it counts no step
            elif first.steps < END:
                first_iteration()
            else:
                first.leave()

        with self.meanwhile(go_on), late:
            iterations = self.repeat(
                iteration, until=lambda _: late.steps >= END - 50 or has_joined.wait(0.2)
            )
            has_joined.set()
            for _ in range(END - len(iterations)):
                iteration()
        rate = scheduler.optimizer.param_groups[0]["lr"]
        return late.steps, scheduler.last_epoch, rate, torch.load(folder / "late")["step"]

    def test_the_step_the_scheduler_and_the_checkpoint_stop_at_the_end_of_the_run(self):
        def linear(optimizer):
            return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: END - step)

        for scheduler_first in True, False:
            self.assertEqual(self.ends_with(linear, scheduler_first), (END, END, 0, END))

    def test_a_scheduler_that_cannot_pass_its_end_raises_no_error(self):
        def one_cycle(optimizer):
            return torch.optim.lr_scheduler.OneCycleLR(optimizer, 1, total_steps=END)

        step, count, rate, _ = self.ends_with(one_cycle, scheduler_first=True)
        self.assertEqual((step, count, round(rate, 4)), (END, END - 1, 0))


if __name__ == "__main__":
    unittest.main()
