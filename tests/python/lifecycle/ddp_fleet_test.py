"""Tests that a `--ddp` job on machines that come and go gives torchrun's results, or none.

Each machine is a real launcher with a disk of its own, which runs trainers.py. That script saves on
rank 0 every SAVE_STEPS steps, and records *notes*. The note "place" is [rank, world size], "start"
is [resumed step, restart count], and "ranks" has a bit for each rank in its last all-reduce. The
file `crashK` makes machine K exit once with code 7.
"""

import json
import os
import shutil
import unittest

from ddp.ddp_jobs import RESCUED
from launcher.jobs import JOB_IS_OVER
from launcher.launches import eventually
from lifecycle.trainer_jobs import SAVE_STEPS, SCRIPT, PlainJobTest

RESTARTS = "--max-restarts=1"
UNDEALT = "--exact-collectives"  # dealing/ tests the Trainers whose work the others take over


class FleetTest(PlainJobTest):
    def await_backup(self, k):
        """Waits until machine k keeps a copy of a checkpoint."""
        eventually(lambda: list(self.disk(k).glob(".weightmesh-saves-*.backup")), lambda: "no copy")

    def status(self):
        (asked := self.weightmesh("status")).wait()
        return asked.output()

    def lose_for_good(self, launch, k):
        launch.process.terminate()
        launch.wait()
        shutil.rmtree(self.disk(k))


class Fleet(FleetTest):
    def test_an_elastic_job_outlives_the_disk_of_rank_0_and_grows_again(self):
        first, second = self.train("--nnodes=1:2", STEPS="300")
        (self.folder / "hold").touch()
        self.await_backup(1)
        self.lose_for_good(first, 0)
        self.await_note(second, 1, "start", 2)
        self.assertGreaterEqual(self.notes(1, "start")[1][0], SAVE_STEPS)
        third = self.begin(2, f"--join=127.0.0.2:{self.port}", STEPS="300")
        self.await_note(third, 2, "step")
        (self.folder / "hold").unlink()
        for launch in second, third:
            self.assert_ends(launch, 0)
        self.assertEqual(self.notes(1, "place"), [[1, 2], [0, 1], [0, 2]])
        self.assertEqual(self.assert_equal_on([1, 2], "ranks"), [0b11])
        self.assertEqual((self.disk(1) / "out/own.json").read_text(), "300")
        self.assertFalse((self.disk(1) / RESCUED).exists(), "the restart needed no such file")
        self.assertEqual(list(self.disk(2).glob(".weightmesh-saves-*.*")), [], "the backup stays")

    def test_a_replacement_for_rank_0_gets_the_copy_of_the_checkpoint(self):
        first, second = self.train(RESTARTS)
        self.await_backup(1)
        eventually(lambda: "is on 2 machines" in self.status(), self.status)
        self.assertEqual(os.listdir(self.disk(1) / "out"), [], "the script must not see the copy")
        self.lose_for_good(first, 0)
        second.says("starts again when the job has 2 machines")
        replacement = self.begin(2, f"--join=127.0.0.2:{self.port}")
        self.await_note(replacement, 2, "step")
        self.assertEqual(self.notes(2, "place"), [[0, 2]])
        self.assertGreaterEqual(self.notes(2, "start")[0][0], SAVE_STEPS)
        self.assertTrue((self.disk(1) / RESCUED).exists(), "no replacement might have come")

    def test_a_script_that_does_not_resume_is_stopped_until_it_gets_its_option(self):
        launches = self.train(RESTARTS, HABITS="never_resumes")
        (self.folder / "crash1").touch()
        self.assert_ends(launches[0], JOB_IS_OVER, "has not resumed from its checkpoint")
        self.assertNotEqual(launches[1].wait(), 0)
        step = self.notes(0, "saved")[-1]
        self.assertEqual((self.disk(0) / "out/own.json").read_text(), str(step))
        launches = self.begin_all("--resume-arguments=--resume", HABITS="never_resumes")
        self.assertEqual(self.await_start(launches, count=3), step)

    def test_the_checkpoint_of_an_earlier_job_does_not_stop_a_new_one(self):
        for launch in self.train():
            launch.kill()
        self.await_forks()
        steps = len(self.notes(1, "step"))
        launches = self.begin_all(RESTARTS, HABITS="never_resumes saves_rarely")
        self.await_note(launches[1], 1, "step", steps + 3)
        (self.folder / "crash1").touch()
        self.await_note(launches[1], 1, "start", 3)
        self.await_note(launches[1], 1, "step", len(self.notes(1, "step")) + 3)

    def test_machines_may_have_different_numbers_of_ranks(self):
        self.machines, variables = 3, {"STEPS": "60", "HABITS": "has_own_slope"}
        launches = [
            self.begin(k, f"--nproc-per-node={size}", f"--node-rank={k}", **variables)
            for k, size in enumerate((1, 2, 1))
        ]
        for launch in launches:
            self.assert_ends(launch, 0)
        self.assertEqual([self.notes(k, "place") for k in range(3)], [[[0, 4]], [[1, 4]], [[3, 4]]])
        self.assertEqual(self.assert_equal_on(range(3), "ranks"), [0b1111])
        (mean,) = self.assert_equal_on(range(3), "delivered")
        # The script's SGD has a rate of 0.01 and a momentum of 0.1.
        slope = mean / sum(0.01 * (1 - 0.1**step) / 0.9 for step in range(1, 61))
        self.assertAlmostEqual(slope, (1 + 2 + 2 + 5) / 4, delta=0.01, msg="ranks count equally")

    def test_new_machines_count_on_from_a_checkpoint_on_a_volume(self):
        self.out = str(self.folder / "volume")
        for steps in "40", "45":
            first, second = self.begin_all(f"--steps={steps}", STEPS=steps)
            for launch in first, second:
                self.assert_ends(launch, 0)
            for k in range(2):
                shutil.rmtree(self.disk(k))
        self.assertIn("summary: step 45 ", first.errors())
        self.assertNotIn("--regime", first.errors())

    def test_a_local_job_ends_when_a_trainer_has_no_restarts_left(self):
        fails = "import os, sys, torch; torch.distributed.init_process_group('gloo'); "
        fails += "model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))\n"
        fails += "for step in range(10**6): model(torch.ones(1)).backward(); "
        fails += "step == 5 and os.environ['RANK'] == '1' and os._exit(7)"
        (script := self.folder / "fails.py").write_text(fails)
        launch = self.ddp("--local=2", RESTARTS, *self.python, script)
        self.assert_ends(launch, 7, "has no restarts left")

    def test_an_agent_beside_a_running_daemon_restarts_its_script(self):
        daemon = self.start_daemon()
        for k in range(2):
            (self.disk(k) / "out").mkdir()
        words = f"--socket={daemon.socket}", "--nnodes=2", RESTARTS
        script = *self.python, SCRIPT, self.way, self.out
        launches = [
            self.ddp(
                *(*words, f"--node-rank={k}", *script),
                cwd=self.disk(k),
                MACHINE=str(k),
                WEIGHTMESH_RUN_ID="job",
            )
            for k in range(2)
        ]
        self.await_note(launches[0], 0, "saved")
        (self.folder / "crash1").touch()
        self.assertGreaterEqual(self.await_start(launches), SAVE_STEPS)


class Transformers(FleetTest):
    preloaded = ("transformers.trainer",)
    way = "ddp-transformers"

    def test_a_new_rank_0_resumes_and_delivers_the_best_model(self):
        variables = {"STEPS": "100", "HABITS": "keeps_best"}
        (self.folder / "hold").touch()
        first, second = self.begin_all(RESTARTS, UNDEALT, **variables)
        self.await_step(first, 0, 2 * SAVE_STEPS + 1)
        manifests = lambda: list(self.disk(1).glob(".weightmesh-saves-*.backup"))  # noqa: E731
        eventually(lambda: any("checkpoint-80" in x.read_text() for x in manifests()), manifests)
        self.lose_for_good(first, 0)
        (self.folder / "hold").unlink()
        join = f"--join=127.0.0.2:{self.port}"
        replacement = self.begin(2, RESTARTS, UNDEALT, join, **variables)
        for launch in second, replacement:
            self.assert_ends(launch, 0)
        self.assertEqual([each[0] for each in self.notes(2, "step")], list(range(80, 100)))
        state = json.loads((self.disk(2) / "out/checkpoint-100/trainer_state.json").read_text())
        self.assertEqual(state["best_model_checkpoint"], f"out/checkpoint-{SAVE_STEPS}")
        self.assertAlmostEqual(self.notes(2, "delivered")[0], state["best_metric"], places=5)


class Lightning(FleetTest):
    preloaded = ("lightning.pytorch",)
    way = "ddp-lightning"

    def test_all_restart_from_the_last_checkpoint_after_a_crash(self):
        launches = self.begin_all(RESTARTS, UNDEALT, STEPS="200")
        self.await_step(launches[1], 1, SAVE_STEPS + 1)
        (self.folder / "crash1").touch()
        for launch in launches:
            self.assert_ends(launch, 0)
        steps = [each[0] for each in self.notes(0, "step")]
        self.assertEqual((steps.count(0), steps[-1]), (1, 199))


if __name__ == "__main__":
    unittest.main()
