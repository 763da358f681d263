"""Tests `weightmesh run` with checkpoints: signals, resuming and --start-over.

The launchers, daemons and trainers are real. The trainers are the scripts below, whose `tell`
prints an event for the test to read. The *grace* is the time that a trainer gets to end after a
signal, before it is killed.
"""

import signal
import unittest

from launcher.launcher_test import FIRST, TOKEN, LauncherTest, python

from weightmesh._base.children import GRACE_SECONDS, is_grace_over

ENDLESS = """
import numpy, weightmesh
mesh = weightmesh.Mesh([numpy.zeros(100, "f")], checkpoint="run.npz")
began = mesh.steps
try:
    for step in mesh.until(10**9):
        mesh.step()
        if step == began:
            tell("trains", step=step)
finally:
    tell("end", step=mesh.steps)
"""
# Trains nine steps. It fails in step 4 if FAILS contains the number of its restart.
SHORT = """
import numpy, os, weightmesh
mesh = weightmesh.Mesh([numpy.zeros(100, "f")], checkpoint=os.environ["FILE"], checkpoint_every=0)
tell("begins", step=mesh.steps)
for step in mesh.until(9):
    mesh.step()
    if step == 4 and os.environ["WEIGHTMESH_RESTART_COUNT"] in os.environ.get("FAILS", ""):
        mesh.leave()
        raise SystemExit(3)
"""


class Checkpoints(LauncherTest):
    def test_a_signal_ends_the_launch_without_a_restart_and_the_next_one_goes_on(self):
        (token := self.folder / "token").write_text(TOKEN)
        token.chmod(0o600)
        words = *FIRST, "--local=2", "--max-restarts=1", f"--token-file={token}", *python(ENDLESS)
        ends = [0]
        for number in signal.SIGUSR1, signal.SIGTERM, signal.SIGUSR1:
            launch = self.launch(*words, cwd=self.folder)
            self.assertIn(launch.events("trains", 2)[0]["step"], ends)
            launch.process.send_signal(number)
            launch.says("has ended with exit code")
            self.assertNotIn("restart 1", launch.errors())
            self.assert_ends(launch, 128 + number)
            ends = [each["step"] for each in launch.events("end", 2)]

    def test_a_finished_job_says_so_and_starts_over_on_request(self):
        (token := self.folder / "token").write_text(TOKEN)
        token.chmod(0o600)

        def run(*words, code=0, **variables):
            words = f"--token-file={token}", *words, *python(SHORT)
            launch = self.launch(*words, cwd=self.folder, FILE="run", **variables)
            self.assertEqual(launch.wait(), code, launch)
            return [each["step"] for each in launch.events("begins")], launch.errors()

        self.assertEqual(run()[0], [0])
        steps, said = run()
        self.assertEqual(steps, [9])
        self.assertRegex(said, "the job is finished.*--start-over")
        self.assertNotRegex(said, "goes on|saved")
        steps, said = run("--start-over", "--max-restarts=1", FAILS="0")
        self.assertEqual(steps, [0, 5])
        self.assertRegex(said, r"has started over.* kept as .*/run\.job-\w+-step-9\n")
        # A supervisor repeats the line after a failure.
        self.assertEqual(run("--start-over", FAILS="0", code=3)[0], [0])
        self.assertEqual(run("--start-over")[0], [5])
        self.assertEqual(len([*self.folder.glob("run*"), *self.folder.glob("token*")]), 4)

    def test_the_first_machine_starts_the_others_over(self):
        for words in (), ("--start-over",):
            first = self.launch(*FIRST, *words, *python(SHORT), cwd=self.folder, FILE="a")
            join = first.join_options()
            other = self.launch(*join, *python(SHORT), cwd=self.folder, FILE="b")
            for launch in first, other:
                self.assertEqual(launch.wait(), 0, launch)
                self.assertEqual(launch.events("begins")[0]["step"], 0)
        self.assertEqual(len(list(self.folder.glob("[ab].job-*-step-9"))), 2)
        wrong = self.launch(*join, "--start-over", *python(SHORT))
        self.assert_ends(wrong, 2, "is for the first machine")

    def test_a_trainer_with_a_checkpoint_has_a_longer_grace(self):
        launch = self.launch(*python(ENDLESS), cwd=self.folder)
        launch.events("trains")
        self.assertTrue(is_grace_over(launch.daemon(), GRACE_SECONDS + 1))
        self.assertFalse(is_grace_over(launch.process.pid, GRACE_SECONDS + 1))
        self.assertTrue(is_grace_over(launch.process.pid, 121))


if __name__ == "__main__":
    unittest.main()
