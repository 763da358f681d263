"""Tests that the present machines do all the work of a Trainer under `weightmesh run --ddp`.

fleets.py runs the jobs, and compares the batches, the learning rates and the evaluations with those
of ranks that lose nobody.
"""

import contextlib
import os
import signal
import unittest

from dealing.fleets import FleetTest, Script, read_notes


class Transformers(FleetTest):
    base = Script()

    def test_the_others_take_over_and_a_replacement_joins(self):
        self.start_job(self.base._replace(epochs=3, workers=1), 3, [1, 1, 1])
        self.run_until(15)
        self.lose(2)
        self.run_until(35)
        self.gain()
        self.finish()
        self.assert_as_without_failures(3, repeated_steps=10)
        self.assertEqual(len(self.found("ready", 0)), 1, "nobody has restarted")
        self.assertRegex(self.fleet[0].errors(), r"summary: 30\d\d samples read, \d+ .* 0 skipped")

    def test_the_next_machine_becomes_rank_0(self):
        script = self.base._replace(epochs=3, keeps_best=self.base.framework == "transformers")
        self.start_job(script, 3, [1, 1, 1])
        self.run_until(60)
        self.lose(0)
        self.finish()
        self.assert_as_without_failures(3, repeated_steps=10)
        for best, delivered in self.found("best"):
            self.assertAlmostEqual(best, delivered, places=2)

    def test_rank_0_is_lost_while_a_machine_joins(self):
        self.start_job(self.base._replace(epochs=4), 3, [1, 1, 1])
        self.run_until(10)
        self.lose(2)
        self.run_until(20)
        late = self.add()
        self.await_true(lambda: self.found("ready", late))
        self.lose(0)
        with self.crawling():
            self.await_true(lambda: self.found("read", late))
        self.finish()
        self.assert_as_without_failures(3, repeated_steps=15)

    def test_an_elastic_job_begins_with_one_machine_in_the_whole_world(self):
        self.start_job(self.base._replace(passes=1), "1:2", [2])
        self.run_until(10)
        self.gain(2)
        self.finish()
        self.assert_as_without_failures(4, repeated_steps=6)

    def test_a_fast_machine_does_more(self):
        script = self.base._replace(passes=4, epochs=2, seconds=(0.02, 0.06), logs_each_step=True)
        self.start_job(script, 2, [1, 1])
        self.finish()
        self.assert_as_without_failures(2)
        self.assertGreater(len(self.found("read", 0)), 1.4 * len(self.found("read", 1)))

    def test_the_work_of_a_machine_that_is_lost_in_the_last_step_is_made_up(self):
        script = self.base._replace(rows=960, epochs=1, evaluation_steps=20)
        (self.folder / "stall2").write_text("39")
        self.start_job(script, 3, [1, 1, 1])
        self.await_true(lambda: self.found("frozen"))
        self.lose(2, has_notice=False)
        self.finish()
        self.assert_as_without_failures(3, repeated_steps=10)
        self.assertRegex(self.fleet[0].errors(), r"summary: 960 samples read, \d+ .* 0 skipped")

    def test_an_evaluation_is_repeated_after_a_loss(self):
        step = 25 if self.base.framework == "transformers" else 42
        (self.folder / "freeze2").write_text(str(step))
        self.start_job(self.base, 3, [1, 1, 1])
        self.await_true(lambda: self.found("frozen"))
        self.lose(2, has_notice=False)
        self.finish()
        self.assert_as_without_failures(3, repeated_steps=10)


class Lightning(Transformers):
    base = Script("lightning")

    def test_a_sharded_job_takes_over_and_restarts_for_a_new_machine(self):
        self.start_job(self.base._replace(is_sharded=True, passes=1), 2, [2, 2])
        self.run_until(15)
        self.lose(1)
        self.run_until(30)
        self.gain(2)
        self.finish()
        self.assert_as_without_failures(4, repeated_steps=10)

    def test_a_sharded_job_resumes_without_rank_0(self):
        self.start_job(self.base._replace(is_sharded=True, passes=1), 2, [2, 2])
        self.run_until(75)
        self.lose(0)
        self.finish()
        self.assert_as_without_failures(4, repeated_steps=25)


class Limits(FleetTest):
    def assert_needs_all_machines(self, script, cause):
        self.start_job(script, 2, [1, 1])
        self.run_until(10)
        self.lose(1)
        (self.folder / "hold").unlink()
        self.assert_ends(self.fleet[0], 1, f"cannot take over its work, because {cause}")
        self.assertTrue((self.disk(0) / "weightmesh-model.pt").exists())

    def test_machines_with_data_of_their_own_are_not_dealt(self):
        self.assert_needs_all_machines(Script(has_own_data=True), "its ranks have different data")

    def test_nor_is_a_script_with_a_collective_in_each_pass(self):
        self.assert_needs_all_machines(Script(gathers_in_passes=True), "it calls all_reduce at")

    def test_machines_of_different_sizes_share_the_work_and_log_the_mean_loss(self):
        self.start_job(Script(epochs=3), 3, [2, 1, 1])
        self.run_until(10)
        self.lose(2)
        self.finish()
        self.assert_as_without_failures(4, repeated_steps=10)
        theirs = dict(read_notes(self.folder / "reference", "loss"))
        for step, loss in self.found("loss", 0):
            self.assertAlmostEqual(loss / theirs[step], 1, delta=0.6, msg=step)

    def test_a_machine_that_was_frozen_joins_anew(self):
        self.start_job(Script(epochs=3), 2, [1, 1])
        self.run_until(10)
        pids = self.fleet[1].descendants()
        self.addCleanup(self.signal_all, pids, signal.SIGCONT)
        self.signal_all(pids, signal.SIGSTOP)
        self.run_until(40)
        self.signal_all(pids, signal.SIGCONT)
        with self.crawling():
            self.await_true(lambda: self.found("read", 1)[-1][0] >= 40)
        self.finish()
        self.assert_as_without_failures(2, repeated_steps=20)
        self.assertEqual([x for x, _, _ in self.found("read", 1) if 20 < x < 40], [])

    @staticmethod
    def signal_all(pids, number):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)


if __name__ == "__main__":
    unittest.main()
