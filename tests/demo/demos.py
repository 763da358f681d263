"""The base class and paths for tests of weightmesh_demo, which trains on several local daemons.

Import this module before the demo's package, because it puts that package on the path.
"""

import os
import pathlib
import subprocess
import sys
import tempfile
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
PROGRAMS = pathlib.Path(os.environ["WEIGHTMESH_BUILD"]).resolve() / "bin"
RECORDED = ROOT / "tests/demo/recorded"
sys.path[:0] = [str(ROOT / "deploy/demo"), str(ROOT / "client/python")]

from weightmesh_demo.options import parse  # noqa: E402


def options_of(line):
    return parse(line.split(), PROGRAMS)


class DemoTest(unittest.TestCase):
    """Runs the real program, with `work` as its folder."""

    def setUp(self):
        folder = tempfile.TemporaryDirectory(prefix="weightmesh-")
        self.addCleanup(folder.cleanup)
        self.work = pathlib.Path(folder.name)

    def start(self, line):
        command = [PROGRAMS / "weightmesh_demo", f"--work-dir={self.work}", *line.split()]
        demo = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        self.addCleanup(demo.__exit__, None, None, None)
        self.addCleanup(demo.kill)
        return demo

    def finish(self, demo, code=0):
        """Expects the exit `code` and no remaining child. Returns stdout and stderr."""
        output, errors = demo.communicate()
        self.assertEqual(demo.returncode, code, output + errors)
        self.assertEqual(self.processes(), [])
        return output, errors

    def processes(self):
        """Returns the command lines of all running processes that name this test's folder."""
        found = []
        for name in filter(str.isdigit, os.listdir("/proc")):
            try:
                found.append(pathlib.Path("/proc", name, "cmdline").read_bytes())
            except OSError:  # it has just ended
                continue
        return [line for line in found if bytes(self.work) in line]
