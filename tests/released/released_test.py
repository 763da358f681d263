"""Trainers and daemons of each earlier release train with this build.

Each trainer begins with the weights 0 to 999. Four times it adds its VALUE to them, averages with
the other trainer, and prints them: three times by an exchange, and then by a consensus.

This tests compatibility. The "old" build is that of a release, and the "new" one is this
checkout's. The trainers always come from the release, and run with each mix of libraries and
daemons. Each subclass repeats the tests for a later release. A *consensus* is an exact average.
"""

import itertools
import os
import pathlib
import subprocess
import sys
import unittest

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "python"))

from daemons import BUILD, DaemonTest  # noqa: E402

RELEASES = pathlib.Path(os.environ["WEIGHTMESH_RELEASES"])  # build.sh has filled its folders
BUILDS = "old", "new"
TRAINERS = "c", "cpp", "python"
PATIENCE_SECONDS = 90


class FirstRelease(DaemonTest):
    release = RELEASES / "900f943"

    def built(self, build):
        return BUILD if build == "new" else self.release / "build/release"

    def daemon(self, build, *options):
        return self.start_daemon(*options, programs=self.built(build) / "bin")

    def trainer(self, language, library, *arguments):
        environment = dict(
            os.environ,
            LD_LIBRARY_PATH=self.built(library) / "lib",
            WEIGHTMESH_LIBRARY=self.built(library) / "lib/libweightmesh.so",
            PYTHONPATH=self.release / "client/python",
        )
        command = [self.release / f"build/{language}_trainer", *arguments]
        if language == "python":
            command[:1] = sys.executable, "-B", pathlib.Path(__file__).with_name("trainer.py")
        return self.start_process(command, env=environment, stdout=subprocess.PIPE, text=True)

    def assert_adds(self, trainer, amounts):
        """Each line that the trainer prints has the first weights plus one of the `amounts`."""
        lines = trainer.communicate(timeout=PATIENCE_SECONDS)[0].splitlines()
        self.assertEqual(trainer.returncode, 0)
        added = [{float(text) - k for k, text in enumerate(line.split())} for line in lines]
        self.assertEqual(added, [{amount} for amount in amounts])

    def assert_train_together(self, language, libraries, sockets):
        """The two trainers add 1 and 5, so each average must have grown by 3."""
        run = "-".join([language, *libraries])
        first = self.trainer(language, libraries[0], sockets[0], run, "a", "1")
        second = self.trainer(language, libraries[1], sockets[1], run, "b", "5")
        for trainer in first, second:
            self.assert_adds(trainer, [3, 6, 9, 12])

    def assert_joins(self, libraries, sockets):
        run = "-".join(["join", *libraries])
        host = self.trainer("python", libraries[0], sockets[0], run, "a", "7", "host")
        self.assertEqual(host.stdout.readline(), "training\n")
        joiner = self.trainer("python", libraries[1], sockets[1], run, "b", "0", "join")
        self.assert_adds(joiner, [7])
        host.kill()

    def test_released_trainers_train_with_the_new_daemon_and_either_library(self):
        socket = self.daemon("new").socket
        for language in TRAINERS:
            for libraries in itertools.combinations_with_replacement(BUILDS, 2):
                with self.subTest(language=language, libraries=libraries):
                    self.assert_train_together(language, libraries, [socket, socket])

    def test_the_released_package_joins_a_run_with_the_new_daemon(self):
        socket = self.daemon("new").socket
        for libraries in itertools.product(BUILDS, repeat=2):
            with self.subTest(libraries=libraries):
                self.assert_joins(libraries, [socket, socket])

    def test_a_released_daemon_and_a_new_one_share_a_run(self):
        for builds in itertools.permutations(BUILDS):
            first = self.daemon(builds[0])
            sockets = first.socket, self.daemon(builds[1], f"--seed={first.address}").socket
            for language in TRAINERS:
                with self.subTest(language=language, builds=builds):
                    self.assert_train_together(language, builds, sockets)
            with self.subTest("a late trainer", builds=builds):
                self.assert_joins(builds, sockets)


class SecondRelease(FirstRelease):
    release = RELEASES / "860a97f"


class ThirdRelease(FirstRelease):
    release = RELEASES / "6522e8a5"


class FourthRelease(FirstRelease):
    release = RELEASES / "9d42c733"


class FifthRelease(FirstRelease):
    release = RELEASES / "9dc736fb"


class SixthRelease(FirstRelease):
    release = RELEASES / "719d23ef"


if __name__ == "__main__":
    unittest.main()
