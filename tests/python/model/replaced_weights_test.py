"""Tests scripts that load their own checkpoint, and do not give Mesh its step.

The most trained weights should win. If another replica's weights replace the loaded ones, the
script must get a warning.

Without a step, Mesh estimates the training from the optimizer's step count. The replicas run in
this process, with a real daemon. "Told" in a test's name means that the user gets a message.
"""

import itertools
import unittest

import numpy
import torch

from ranks.groups import GroupsTest
from meshes import in_threads
from model.outside_test import WarningTest, learn

# The warning, with its advice.
REPLACED_WARNING = "have replaced its own.*Give Mesh start_step"


def linear(value):
    model = torch.nn.Linear(40, 40, bias=False)
    torch.nn.init.constant_(model.weight, value)
    return model


def trained(steps):
    model = linear(0)
    model.adam = torch.optim.Adam(model.parameters())
    for _ in range(steps):
        learn(model.adam)
    return model


class MostTrained(WarningTest, GroupsTest):
    def test_they_win_and_the_run_counts_from_zero(self):
        def work(k):
            model = trained(counts[k])
            schedule = torch.optim.lr_scheduler.StepLR(model.adam, 1)
            schedule.last_epoch = k
            with self.mesh(model, f"r{k}", state={"s": schedule}, **options) as mesh:
                assert model.weight.equal(best)
                steps = []
                for step in mesh.until(9):
                    steps.append(step)
                    mesh.step()
                    schedule.last_epoch += 1
                mesh.consensus()
            torch.testing.assert_close(model.weight, best)
            return steps, schedule.last_epoch - k

        best, local = trained(30).weight, {"local_steps": 2, "local_steps_from": 0}
        for counts, mode in itertools.product(
            [(0, 2, 30), (2, 30, 30), (30, 2, 0), (30, 30, 30)],
            [{}, local, {**local, "fragments": 2}],
        ):
            options = {"replicas_min": 3, "run_id": self.new_folder().name, **mode}
            with self.subTest(counts, **mode):
                self.assertEqual(in_threads(work, 0, 1, 2), [(list(range(9)), 9)] * 3)

    def test_also_among_groups(self):
        def work(group, rank):
            model, world = trained(2 + group), torch.distributed.group.WORLD
            with self.mesh(model, f"r{group}", replicas_min=2, group=world) as mesh:
                return mesh.steps, model.weight.equal(trained(3).weight)

        self.assertEqual(self.run_groups(work, groups=2), [[(0, True)] * 2] * 2)

    def test_they_do_not_replace_own_weights_or_those_of_a_run_that_trains(self):
        models = [trained(0), trained(30)]
        self.train(models, lambda *_: None, init="own", run_id="own")
        with self.mesh(models[0], "first") as first, self.meanwhile(first.step):
            told = self.warnings_of(lambda: self.mesh(models[1], "late").leave())
        self.assertEqual(models[0].weight.unique().tolist(), [0])
        self.assertIn("although its optimizer has taken 30 steps", " ".join(told))


class Replaced(WarningTest):
    def warnings_at_start(self, models, **options):
        options["run_id"] = self.new_folder().name
        return self.warnings_of(lambda: self.train(models, lambda *_: None, **options))

    def test_the_count_of_the_optimizer_shows_that_they_were_trained(self):
        models = [linear(0), linear(0)]
        adam = torch.optim.Adam(models[1].parameters())
        for _ in range(7):
            learn(adam)
        (told,) = self.warnings_at_start(models)
        self.assertRegex(told, REPLACED_WARNING)
        self.assertIn("has taken 7 steps", told)

    def test_it_is_told_without_an_optimizer_and_in_each_mode(self):
        for options in {}, {"local_steps": "auto"}, {"mode": "async", "wire": "int8"}:
            arrays = [{"w": numpy.full(9000, value, numpy.float32)} for value in (0, 1)]
            for models in arrays, [linear(0).bfloat16(), linear(1).bfloat16()]:
                with self.subTest(options):
                    (told,) = self.warnings_at_start(models, **options)
                    self.assertRegex(told, REPLACED_WARNING)

    def test_a_replica_that_joins_is_told_the_advice(self):
        with self.mesh(linear(0), "first") as first, self.meanwhile(first.step):
            told = self.warnings_of(lambda: self.mesh(linear(1), "late").leave())
        self.assertRegex(" ".join(told), REPLACED_WARNING)

    def test_checkpoints_of_one_step_that_differ_are_told(self):
        (told,) = self.warnings_at_start([linear(0), linear(1)], start_step=5)
        self.assertRegex(told, 'step 5 have replaced its own.*init="own"')

    def test_no_warning_comes_if_nothing_is_lost(self):
        self.assertEqual(self.warnings_at_start([linear(1), linear(1)]), [])
        self.assertEqual(self.warnings_at_start([trained(3), trained(3)]), [])
        for options in {"init": "own"}, {"start_step": 0}, {"resume": self.new_folder() / "none"}:
            self.assertEqual(self.warnings_at_start([linear(0), linear(1)], **options), [])

    def test_with_the_advice_the_trained_weights_win(self):
        models = [linear(0), linear(1)]

        def enter(k):
            self.mesh(models[k], f"r{k}", replicas_min=2, start_step=k).leave()

        in_threads(enter, 0, 1)
        self.assertEqual([model.weight.unique().tolist() for model in models], [[1], [1]])


if __name__ == "__main__":
    unittest.main()
