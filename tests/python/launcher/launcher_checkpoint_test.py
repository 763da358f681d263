"""`weightmesh run` with trainers that write their checkpoint after a signal."""

import signal
import unittest

from launcher.launcher_test import FIRST, TOKEN, LauncherTest, python

from weightmesh.launcher.children import GRACE_SECONDS, is_grace_over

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

    def test_a_trainer_with_a_checkpoint_has_a_longer_grace(self):
        launch = self.launch(*python(ENDLESS), cwd=self.folder)
        launch.events("trains")
        self.assertTrue(is_grace_over(launch.daemon(), GRACE_SECONDS + 1))
        self.assertFalse(is_grace_over(launch.process.pid, GRACE_SECONDS + 1))
        self.assertTrue(is_grace_over(launch.process.pid, 121))


if __name__ == "__main__":
    unittest.main()
