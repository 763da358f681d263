"""Tests that a signal in the last moments of `weightmesh run` does not change its exit code."""

import unittest

from launcher.launcher_test import LauncherTest

# As a sitecustomize, this signals each Python process while it shuts down. The object's destructor
# runs after Python has removed its signal handlers.
SIGNALS_ITSELF = """
import os, signal, sys
class Last:
    def __del__(self, kill=os.kill, pid=os.getpid, write=os.write, number=int(signal.{name})):
        write(1, b"signalled\\n")
        kill(pid(), number)
sys.last = Last()
"""


class LastMoments(LauncherTest):
    def assert_succeeds(self, name: str, *words: str, processes: int) -> None:
        folder = self.new_folder()
        (folder / "sitecustomize.py").write_text(SIGNALS_ITSELF.format(name=name))
        launch = self.launch(*words, PYTHONPATH=f"{folder}:{self.environment()['PYTHONPATH']}")
        self.assert_ends(launch, 0)
        self.assertEqual(launch.output().count("signalled"), processes)

    def test_both_processes_of_the_launcher_keep_their_exit_code(self) -> None:
        # The inner process gets SIGIO for each signal that the outer one passes on.
        for name in "SIGIO", "SIGTERM", "SIGINT", "SIGHUP", "SIGUSR1":
            with self.subTest(name):
                self.assert_succeeds(name, "true", processes=2)

    def test_so_does_the_process_that_replaces_torchrun(self) -> None:
        self.assert_succeeds("SIGUSR1", "--ddp", "true", processes=3)


if __name__ == "__main__":
    unittest.main()
