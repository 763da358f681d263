"""DdpTest: runs the scripts of this folder by `weightmesh run --ddp`, and reads their notes.

`weightmesh run --ddp` replaces torchrun: it runs an unchanged DDP script, but syncs the weights
between machines only now and then. The jobs are real processes on this host. A script records what
it sees as *notes*: JSON lines of [event, value] in a file for each rank.
"""

import contextlib
import glob
import json
import os
import pathlib
import re
import tempfile

from ddp.differential.forks import start_fork_server
from launcher.jobs import JobTest
from launcher.launches import eventually, read_text

PLAIN = pathlib.Path(__file__).resolve().with_name("plain_scripts.py")
FRAMEWORKS = PLAIN.with_name("framework_scripts.py")
# The file in which a failing job saves its model.
RESCUED = "weightmesh-model.pt"
# What a healthy job prints. On busy cores, ranks may wait for each other.
NEWS = re.compile(
    r"^\s*$|starts when it has|shows the mesh|to ask the daemon|training (begins|goes on)|Gloo\]"
    r"|% of the time|waits (for|until)|Profiler (record )?function|^weightmesh: summary: "
)


class DdpTest(JobTest):
    def ddp(self, *words, cwd=None, **variables):
        variables = {"NOTES": str(self.folder), "OMP_NUM_THREADS": "1", **variables}
        return self.launch("--ddp", *words, cwd=cwd or self.folder, **variables)

    def machine(self, k, *words, count=3):
        """Starts the launcher of machine k, in a folder that stands for its own disk."""
        (disk := self.folder / f"disk{k}").mkdir(exist_ok=True)
        return self.ddp(*self.line(k, f"--node-rank={k}", replicas=count), *words, cwd=disk)

    def stop(self, launch):
        """Stops the job by its run's name, because other tests have jobs on this host, too."""
        stop = self.weightmesh("stop", "--run", launch.says(r"run (\S+) starts")[1])
        self.assert_ends(stop, 0)
        return stop.output()

    def notes(self, rank, event):
        lines = read_text(self.folder / f"{rank}.notes").split("\n")[:-1]
        return [value for name, value in map(json.loads, lines) if name == event]

    def saved(self, path):
        """Returns the digest of a state_dict. Most tests are spared the import of PyTorch."""
        import torch
        from ddp.plain_scripts import digest

        return digest(torch.load(self.folder / path).values())

    def await_note(self, launch, rank, event, count=1):
        def find():
            has_ended = launch.process.poll() is not None
            if len(self.notes(rank, event)) >= count:
                return True
            self.assertFalse(has_ended, launch)
            return False

        eventually(find, launch.__str__)

    def assert_equal_on(self, ranks, event):
        """Asserts that all `ranks` have noted the same values for `event`, and returns those."""
        first, *others = (self.notes(rank, event) for rank in ranks)
        self.assertTrue(first, event)
        self.assertEqual(others, [first] * len(others), event)
        return first

    def assert_healthy(self, launch):
        self.assert_ends(launch, 0)
        self.assertEqual([x for x in launch.errors().splitlines() if not NEWS.search(x)], [])


class ForkingDdpTest(DdpTest):
    """`self.python` runs a script in a fork of one process that has imported PyTorch already."""

    preloaded = ()  # further modules to import once

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.common = pathlib.Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
        cls.python = start_fork_server(
            cls.enterClassContext, cls.common, environment, cls.preloaded
        )

    def setUp(self):
        super().setUp()
        self.addCleanup(self.await_forks)

    def await_forks(self):
        """Waits for the scripts, which outlive their launcher briefly and may still write."""
        eventually(lambda: not self.working_processes(), self.working_processes)

    def working_processes(self):
        found = []
        for link in glob.glob("/proc/[0-9]*/cwd"):
            with contextlib.suppress(OSError):
                if os.readlink(link).startswith(str(self.folder)):
                    found.append(link)
        return found
