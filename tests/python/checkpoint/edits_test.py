"""Tests that an edited learning rate, schedule or other setting takes effect when a job resumes.

All settings that were not edited must keep their saved values.

Each case trains a tiny model with a real daemon, saves, builds the optimizer and scheduler again
with other arguments, and resumes. The reference is the same training without a Mesh.
"""

import functools
import shutil
import unittest
from unittest import mock

import torch
from torch.optim import lr_scheduler as lr

from checkpoint.checkpoint_samples import SAMPLES
from meshes import MeshTest


def linear(step, length):
    return 1 - step / length


def warm_cosine(optimizer, length, warm_up):
    rise = lr.LinearLR(optimizer, 0.1, total_iters=warm_up)
    return lr.SequentialLR(optimizer, [rise, lr.CosineAnnealingLR(optimizer, length)], [warm_up])


# Each takes the optimizer, the run's length, and a small number such as the warm-up's steps.
SCHEDULERS = {
    "none": lambda *unused: None,
    "cosine": lambda optimizer, length, _: lr.CosineAnnealingLR(optimizer, length),
    "restarts": lambda optimizer, length, _: lr.CosineAnnealingWarmRestarts(optimizer, length // 5),
    "steps": lambda optimizer, length, _: lr.StepLR(optimizer, length // 5, 0.5),
    "milestones": lambda optimizer, length, k: lr.MultiStepLR(optimizer, [k, length // 2]),
    "one cycle": lambda optimizer, length, k: lr.OneCycleLR(
        optimizer, [group["lr"] for group in optimizer.param_groups], length, pct_start=k / 20
    ),
    "lambda": lambda optimizer, length, k: lr.LambdaLR(
        optimizer, lambda step: min(step / k, linear(step, length))
    ),
    "partial": lambda optimizer, length, _: lr.LambdaLR(
        optimizer, functools.partial(linear, length=length)
    ),
    "sequential": warm_cosine,
    "chained": lambda optimizer, length, k: lr.ChainedScheduler(
        [lr.ConstantLR(optimizer, 0.5, k), lr.ExponentialLR(optimizer, 1 - 1 / length)]
    ),
    "plateau": lambda optimizer, _, k: lr.ReduceLROnPlateau(optimizer, factor=0.5, patience=k),
}


class Edits(MeshTest):
    def setUp(self):
        super().setUp()
        self.folder, self.runs = self.new_folder(), 0
        self.enterContext(mock.patch("os.fsync"))  # for speed: the tests write hundreds of files

    def build(self, kind, rate=0.01, length=20, warm_up=4, optimizer=torch.optim.AdamW, **more):
        model = torch.nn.Linear(2, 2)
        groups = [{"params": [model.weight]}, {"params": [model.bias], "lr": rate / 2}]
        state = {"optimizer": optimizer(groups, rate, **more)}
        if scheduler := SCHEDULERS[kind](state["optimizer"], length, warm_up):
            state["scheduler"] = scheduler
        return model, state

    def train(self, built, stop, in_step=lambda step, groups: None, **options):
        """Trains to `stop`, and returns each step's settings. No `options` means no Mesh.

        result[step][group] is [lr, weight_decay, *betas].
        """
        model, state = built
        found = {}
        self.runs += 1
        optimizer, scheduler = state["optimizer"], state.get("scheduler")
        mesh = mock.MagicMock(until=range)
        if options:
            mesh = self.mesh(model, "r", run_id=f"run{self.runs}", state=state, **options)
        with mesh:
            for step in mesh.until(stop):
                groups = optimizer.param_groups
                found[step] = [[x["lr"], x["weight_decay"], *x.get("betas", ())] for x in groups]
                model(torch.ones(2)).sum().backward()
                optimizer.step()
                if hasattr(scheduler, "patience"):
                    scheduler.step(1.0)  # a constant loss, and so a plateau
                elif scheduler:
                    scheduler.step()
                in_step(step, groups)
                mesh.step()
        return found

    def resumed(self, first, second, **more):
        path = self.folder / str(self.runs)
        self.train(first, 10, checkpoint=path, **more)
        return self.train(second, 20, checkpoint=path, **more)

    def assert_as_without_a_checkpoint(self, first, make_second, tolerance=1e-9, **more):
        with self.assertNoLogs("weightmesh", "WARNING"):
            found = self.resumed(first, make_second(), **more)
        wanted = self.train(make_second(), 20, **more)
        self.assertEqual(list(found), list(range(10, 20)))
        rows = [[each[step] for step in found] for each in (found, wanted)]
        rows = [torch.tensor(each, dtype=torch.float64) for each in rows]
        torch.testing.assert_close(*rows, rtol=tolerance, atol=0)

    def test_each_edit_under_each_scheduler(self):
        others = {"weight_decay": 0.5, "betas": (0.8, 0.9)}
        for kind in SCHEDULERS:
            for edit in {}, {"rate": 0.003}, {"length": 40}, {"warm_up": 12}, others:
                if (kind, edit) != ("plateau", {"warm_up": 12}):
                    with self.subTest(kind, **edit):
                        second = functools.partial(self.build, kind, **edit)
                        tolerance = 1e-9 if edit else 0
                        self.assert_as_without_a_checkpoint(self.build(kind), second, tolerance)

    def test_another_scheduler_or_none(self):
        for kinds in ("cosine", "sequential"), ("sequential", "lambda"), ("steps", "none"):
            with self.subTest(kinds):
                second = functools.partial(self.build, kinds[1])
                self.assert_as_without_a_checkpoint(self.build(kinds[0]), second)

    def test_a_plateau_keeps_its_cuts_and_takes_the_new_patience(self):
        found = self.resumed(self.build("plateau"), self.build("plateau", warm_up=100))
        self.assertEqual({groups[0][0] for groups in found.values()}, {0.005})

    def test_what_the_script_changes_while_it_runs_survives(self):
        def change(step, groups):
            if step == 5:
                groups[0]["lr"] /= 4
                groups[1]["weight_decay"] = 0.3

        for kind in "none", "steps":
            for edit in {}, {"rate": 0.003}, {"betas": (0.8, 0.9)}:
                with self.subTest(kind, **edit):
                    second = functools.partial(self.build, kind, **edit)
                    self.assert_as_without_a_checkpoint(self.build(kind), second, in_step=change)

    def test_an_edit_applies_once(self):
        path = self.folder / "model"
        for rate, stop in (0.01, 5), (0.003, 10), (0.003, 15), (0.01, 20):
            found = self.train(self.build("none", rate), stop, checkpoint=path)
            self.assertEqual(found[stop - 1][0][0], rate)

    def test_a_second_mesh_of_the_process_sees_no_edit(self):
        def change(step, groups):
            if step == 2:
                groups[0]["lr"] /= 2

        built, path = self.build("none"), self.folder / "model"
        for each, stop in (built, 5), (built, 10), (self.build("none"), 15):
            found = self.train(each, stop, change, checkpoint=path)
            self.assertEqual(found[stop - 1][0][0], 0.005)

    def test_a_rate_that_is_a_tensor_keeps_its_address(self):
        first, second = (self.build("none", rate) for rate in (0.5, 0.25))
        for _, state in first, second:
            group = state["optimizer"].param_groups[0]
            group["lr"] = rate = torch.tensor(group["lr"])
        self.resumed(first, second)
        self.assertIs(second[1]["optimizer"].param_groups[0]["lr"], rate)
        self.assertEqual(rate, 0.25)

    def test_what_cannot_take_effect_is_refused_by_its_name(self):
        for kind, edit, name in (
            ("none", {"amsgrad": True}, "amsgrad was False"),
            ("none", {"optimizer": torch.optim.SGD}, "class was AdamW"),
            ("one cycle", {"length": 8}, "total_steps"),
        ):
            with self.assertRaisesRegex(ValueError, f"{name}.*start.over"):
                self.resumed(self.build(kind), self.build(kind, **edit))

    def test_resume_brings_the_old_settings_back(self):
        path = self.folder / "model"
        self.train(self.build("none"), 10, checkpoint=path)
        self.assertEqual(self.train(self.build("none", 0.5), 11, resume=path)[10][0][0], 0.01)

    def test_a_checkpoint_of_release_0_5_resumes(self):
        """Two replicas with "auto" have trained `build("cosine")` to step 10."""
        sample = SAMPLES / "9dc736fb/release_0_5.pt"
        path, saved = self.folder / "model", torch.load(sample)
        for edit in {}, {"rate": 0.003}, {"length": 40}:
            shutil.copy(sample, path)
            built, options = self.build("cosine", **edit), {"local_steps": "auto"}
            with self.assertNoLogs("weightmesh", "WARNING"):
                self.train(built, 10, checkpoint=path, **options)
                self.assertTrue(built[0].weight.equal(saved["model"]["weight"]))
                found = self.train(self.build("cosine", **edit), 20, checkpoint=path, **options)
            wanted = self.train(self.build("cosine", **edit), 20)
            for step in range(10, 20):
                self.assertAlmostEqual(found[step][0][0], wanted[step][0][0], places=12)
            self.assertEqual([each.name for each in self.folder.iterdir()], ["model"])
        shutil.copy(sample, path)
        with self.assertLogs("weightmesh") as log:
            self.train(self.build("cosine", weight_decay=0.5), 11, checkpoint=path)
        self.assertIn("takes its weight_decay from a checkpoint", "".join(log.output))


if __name__ == "__main__":
    unittest.main()
