"""Tests with random scenarios that no replica can undo the training of the others.

undoing_script.py generates and plays the scenarios.

WEIGHTMESH_UNDOING_SEEDS sets the number of scripts, and WEIGHTMESH_TEST_SEED the first seed.
The folder of a script that fails stays, with all logs.

In a scenario (*script*), most replicas train *steadily*, and the others misbehave: they pause, lose
their daemon, or save at odd times. Each step adds 1 to the weights on average, so their mean is the
*progress*. The judges below check that the final model and its files have kept it.
"""

import gc
import multiprocessing.connection
import os
import pathlib
import shutil
import tempfile
import unittest

import torch

from faults.undoing_script import EPOCH_ROLES, ROLES, Script, import_all, start

# A script mostly sleeps, so several can run at once.
SCRIPTS_AT_ONCE = int(os.environ.get("WEIGHTMESH_UNDOING_JOBS", 4))
# The fraction of the ideal progress that must remain. Even a healthy run loses some: the modes
# overlap and async average with older weights, and only one side averages a late segment.
SHARE_KEPT = 0.7


def judge_saves(script, steady, reports):
    """Checks that extra or missing saves cost little progress, and give one model per step."""
    models = {}
    for report in reports.values():
        for _, agreed, step, weights in report.saves:
            assert not agreed or models.setdefault(step, weights) == weights, f"two at {step}"
    gain = 2 if "outer_momentum" in script.options else 1
    for report in steady:
        for stop, agreed, step, _ in report.saves:
            assert agreed and step == stop, f"the save of {stop} has given {agreed} at {step}"
        assert report.progress >= SHARE_KEPT * gain * report.steps, f"only {report.progress}"


def judge(script, folder, reports):
    steady = [reports[k] for k in script.playing("trains")]
    if script.playing(*EPOCH_ROLES):
        judge_saves(script, steady, reports)
    share = sum(report.steps for report in steady) / len(script.roles)
    least = min(report.progress for report in steady)
    assert least >= SHARE_KEPT * share, f"progress {least} is below the share {share}"

    saved = torch.load(folder / "model.pt")["model"]["weight"].mean().item()
    written = float((folder / "out/progress").read_text())
    agreed = [report.progress for report in reports.values() if report.agreed]
    assert all(report.agreed for report in steady), "the steady replicas have no consensus"
    for name, values in ("True", agreed), ("the checkpoint", [saved]), ("the writer", [written]):
        assert all(abs(value - least) < 0.01 for value in values), f"{name}: {values}, not {least}"

    for k in script.playing("saves_early"):
        # Its one-minute timeout ends before that of the others, which wait for a sleeping replica.
        may_fail = script.playing("sleeps_past_the_end")
        assert reports[k].agreed or may_fail, "the replica that has waited lacks the run's model"
        if len(steady) + 1 == len(script.roles):
            for report in steady:
                assert report.fall < 0.15 * least, f"the wait has cost {report.fall} of {least}"
                assert any(f"r{k} waits" in line for line in report.warnings), "nobody is told"


class Undoing(unittest.TestCase):
    def test_the_saved_model_has_the_training_of_the_run(self):
        first = int(os.environ.get("WEIGHTMESH_TEST_SEED", 1))
        count = int(os.environ.get("WEIGHTMESH_UNDOING_SEEDS", 3 * len(ROLES)))
        torch.set_num_threads(1)
        import_all(pathlib.Path(self.enterContext(tempfile.TemporaryDirectory())))
        gc.freeze()  # a collection in a fork would copy all of PyTorch's objects
        seeds, running = list(range(first, first + count)), {}
        while seeds or running:
            while seeds and len(running) < SCRIPTS_AT_ONCE:
                script = Script.draw(seeds.pop(0))
                folder = pathlib.Path(tempfile.mkdtemp(prefix=f"undoing-{script.seed}-"))
                process = start(script, folder, judge)
                running[process.sentinel] = process, script, folder
            for sentinel in multiprocessing.connection.wait(running):
                process, script, folder = running.pop(sentinel)
                process.join()
                with self.subTest(script):
                    self.assertFalse((folder / "verdict").read_text(), folder)
                    shutil.rmtree(folder)


if __name__ == "__main__":
    unittest.main()
