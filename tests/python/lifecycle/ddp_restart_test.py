"""Tests that a `--ddp` job restarts from the script's checkpoint after a machine has failed.

Most of these jobs keep going until then; ddp_fleet_test.py has those that do not. The machines have
separate disks, so the checkpoint must also be copied between them.

A plain DDP script cannot take in a new machine while it runs, so all machines restart. Each is a
real launcher that runs trainers.py, which saves every SAVE_STEPS steps and records its starts and
steps as *notes*. The variable HABITS varies that script.

A note "start" is [resumed step, restart count], and a note "step" is [step, mean weight]. The file
`crashK` makes machine K exit once with code 7.
"""

import shutil
import signal
import unittest

from ddp.ddp_jobs import RESCUED
from launcher.jobs import JOB_IS_OVER
from lifecycle.trainer_jobs import SAVE_STEPS, PlainJobTest

RESTARTS = "--max-restarts=1", "--keep-going"


class Restarts(PlainJobTest):
    def assert_finish(self, **variables):
        for launch in self.begin_all(**variables):
            self.assert_ends(launch, 0)

    def test_all_restart_from_the_next_save_and_a_replaced_file_is_kept(self):
        options = *RESTARTS, "--nproc-per-node=2"
        first, second = self.train(*options)
        (self.disk(1) / "out/own.pt").write_text("the user's")
        (self.folder / "crash1").touch()
        step = self.await_start([first, second])
        self.assertGreater(step, SAVE_STEPS)
        steps = [each[0] for each in self.notes(0, "step")]
        self.assertEqual(steps, list(range(len(steps))))
        self.assertEqual((self.disk(1) / ".weightmesh-kept/1/out/own.pt").read_text(), "the user's")
        stop = self.steer("stop", "--at-next-save")
        self.assertIn(f"saved step {self.notes(0, 'saved')[-1]};", stop.output())
        for launch in first, second:
            self.assert_ends(launch, JOB_IS_OVER)

    def test_after_a_crash_of_rank_0_all_restart_at_once(self):
        launches = self.train(*RESTARTS)
        (self.folder / "crash0").touch()
        self.assertGreaterEqual(self.await_start(launches), SAVE_STEPS)
        self.assertTrue((self.disk(1) / RESCUED).exists())

    def test_nobody_restarts_if_the_lost_rank_has_files_of_its_own(self):
        first, second = self.train(*RESTARTS, steps=2 * SAVE_STEPS + 2, HABITS="saves_by_rank")
        (self.folder / "crash1").touch()
        self.assert_ends(second, 7, "train on without this machine")
        self.await_step(first, 0, self.step_of(0) + 2)

    def test_a_crash_is_the_exit_code_if_the_job_ends_before_a_restart(self):
        (self.folder / "crash1").touch()
        first, second = self.begin_all(*RESTARTS, HABITS="saves_rarely", STEPS="100")
        self.assert_ends(first, 0)
        self.assert_ends(second, 7)

    def test_a_machine_that_fails_before_the_first_step_is_awaited(self):
        first = self.begin(0, STEPS="5")
        self.assert_ends(self.begin(1, HABITS="lacks_data"), 1)
        first.says("This machine waits for it")
        for launch in self.begin(1, STEPS="5"), first:
            self.assert_ends(launch, 0)
        self.assertEqual([len(self.notes(k, "step")) for k in (0, 1)], [5, 5])

    def test_a_preempted_job_has_not_ended(self):
        launches = self.train(HABITS="catches_sigterm")
        launches[0].process.terminate()
        for launch in launches:
            self.assert_ends(launch, 0)
        step = self.step_of(0) + 1
        self.assertEqual(self.await_start(self.begin_all()), step)

    def test_a_finished_jobs_files_are_copied_only_if_the_script_needs_them(self):
        self.assert_finish(STEPS="20")
        self.assert_finish(STEPS="20", HABITS="never_resumes")
        self.assertEqual(list((self.disk(1) / "out").iterdir()), [])
        self.assert_finish(STEPS="21", HABITS="must_resume")
        shutil.rmtree(self.disk(0) / "out")  # to start over
        self.assert_finish(STEPS="1")
        self.assertEqual([each[0] for each in self.notes(1, "start")], [0, 0, 20, 0])

    def test_a_checkpoint_that_a_crash_has_cut_short_does_not_destroy_the_last_whole_copy(self):
        self.assert_finish(STEPS="20")
        self.assert_finish(STEPS="21", HABITS="must_resume")
        whole = (path := self.disk(0) / "out/own.pt").read_bytes()
        path.write_bytes(whole[: len(whole) // 2])
        launches = self.begin_all(STEPS="22", HABITS="must_resume")
        launches[1].says("own.pt .* is kept in")
        self.assertEqual((self.disk(1) / ".weightmesh-kept/1/out/own.pt").read_bytes(), whole)

    def test_machines_get_their_ranks_again_and_so_find_their_own_files(self):
        self.machines = 4
        for steps in "20", "21":
            self.assert_finish(STEPS=steps, HABITS="saves_by_rank")
        self.assertEqual(self.assert_equal_on(range(4), "start"), [[0, 0], [20, 0]])

    def test_the_last_machine_saves_when_it_is_evicted(self):
        self.machines = 1
        (launch,) = self.train(steps=5)
        self.steer("evict", "127.0.0.1")
        self.assert_ends(launch, JOB_IS_OVER, "evicted")
        self.assertIn(f"state_dict of step {self.step_of(0) + 1} is in", launch.errors())
        self.assertTrue((self.disk(0) / RESCUED).exists())

    def test_ctrl_c_says_that_the_others_train_on(self):
        first, _ = self.train("--keep-going", steps=2)
        first.process.send_signal(signal.SIGINT)
        first.says("trains on with 1 other machine, without rank 0.*weightmesh stop")


if __name__ == "__main__":
    unittest.main()
