"""Tests a plain DDP script under `weightmesh run --ddp` when machines die or an operator acts.

The launchers, daemons and scripts are real processes on this host. When a machine is lost, the
others must save the model to the file RESCUED and fail. With --keep-going they *estimate* the
results of collectives without it, unless that is impossible or forbidden.

The script "lasts" trains until the file `end` exists. Every fifth step it all-reduces 10**RANK, and
records the result as the note "sum". So 11 is the exact sum of two ranks. It resumes from
own.pt if that exists. "broadcasts" also broadcasts from rank 0. In "dies_in_last_save", rank 0
exits with the code 9 in place of its final save.

The notes "begun" and "last" are digests of the first and the final weights, and saved(path) is that
of a file. `assert_equal_on` returns the values that the ranks have noted.
"""

import os
import signal
import unittest

import torch
from ddp.ddp_jobs import PLAIN, RESCUED, DdpTest
from ddp.plain_scripts import new_net
from launcher.jobs import JOB_IS_OVER
from launcher.launches import eventually


class Faults(DdpTest):
    def test_rank_0_dies_after_the_training(self):
        (self.folder / RESCUED).write_text("another job's")
        self.assert_ends(self.ddp("--local=2", PLAIN, "dies_in_last_save"), 9, "(rank 0) is lost")
        self.assertEqual(self.assert_equal_on([0, 1], "last"), [self.saved(RESCUED)])
        self.assertEqual((self.folder / "weightmesh-model.1.pt").read_text(), "another job's")

    def assert_saves_and_fails(self, words, error):
        """Ends the first of two machines. The second must save the model, and fail with `error`."""
        first, second = (self.machine(k, *words, count=2) for k in range(2))
        self.await_note(second, 1, "sum", count=20)  # after 100 steps
        first.process.terminate()
        self.assertEqual((first.wait(), second.wait()), (128 + signal.SIGTERM, 1))
        self.assertRegex(second.errors(), error)
        # Only rank k learns to map row k of these inputs to (-1) ** k. So the first output shows
        # that the file holds the lost machine's training.
        net = new_net(ranks=2)
        net.load_state_dict(torch.load(self.folder / "disk1" / RESCUED))
        outputs = net(3 * torch.eye(2)).flatten()
        torch.testing.assert_close(outputs, torch.tensor([1.0, -1.0]), atol=0.1, rtol=0)

    def test_no_result_lacks_a_rank_by_default(self):
        self.assert_saves_and_fails([PLAIN, "lasts"], r"\(rank 0\) is lost.*--keep-going")
        self.assertEqual(set(self.notes(1, "sum")), {11})

    def test_a_broadcast_has_no_estimate(self):
        words = "--keep-going", PLAIN, "broadcasts"
        self.assert_saves_and_fails(words, "from rank 0 at .* cannot be estimated")

    def test_an_option_forbids_estimates(self):
        words = "--keep-going", "--exact-collectives", PLAIN, "lasts"
        self.assert_saves_and_fails(words, "lacks rank 0")
        self.assertEqual(set(self.notes(1, "sum")), {11})

    def status(self):
        (asked := self.weightmesh("status")).wait()
        return asked.output()

    def test_the_launchers_regime_shows_in_the_status(self):
        launch = self.ddp("--local=2", "--regime=fine-tuning", PLAIN, "lasts")
        eventually(lambda: "regime is fine-tuning" in self.status(), self.status)
        (self.folder / "end").touch()
        self.assert_ends(launch, 0)

    def test_a_job_outlives_its_daemon_is_stopped_and_resumes(self):
        launch = self.ddp("--local=2", "--steps=99999", PLAIN, "lasts")
        self.await_note(launch, 0, "sum")
        launch.daemon_may_end = True
        os.kill(launch.daemon(), signal.SIGKILL)
        launch.says("is back in its run")
        eventually(lambda: "of 99999" in self.status(), self.status)
        self.assertIn(RESCUED, self.stop(launch))
        self.assert_ends(launch, JOB_IS_OVER, "the job stops after step")
        self.assertEqual(set(self.assert_equal_on([0, 1], "sum")), {11})
        (self.folder / RESCUED).rename(self.folder / "own.pt")
        (self.folder / "end").touch()
        self.assert_healthy(self.ddp("--local=2", PLAIN, "lasts"))
        first, resumed = self.assert_equal_on([0, 1], "begun")
        self.assertEqual(resumed, self.saved("own.pt"))
        self.assertNotEqual(resumed, first)


if __name__ == "__main__":
    unittest.main()
