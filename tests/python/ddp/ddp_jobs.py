"""DdpTest: runs the scripts of this folder by `weightmesh run --ddp`, and reads their notes.

`weightmesh run --ddp` replaces torchrun: it runs an unchanged DDP script, but syncs the weights
between machines only now and then. The jobs are real processes on this host. A script records what
it sees as *notes*: JSON lines of [event, value] in a file for each rank.
"""

import json
import pathlib
import re

from launcher.jobs import JobTest
from launcher.launches import eventually, read_text

PLAIN = pathlib.Path(__file__).resolve().with_name("plain_scripts.py")
FRAMEWORKS = PLAIN.with_name("framework_scripts.py")
# The file in which a failing job saves its model.
RESCUED = "weightmesh-model.pt"
# What a healthy job prints. On busy cores, ranks may wait for each other.
NEWS = re.compile(
    r"^\s*$|starts when it has|shows the mesh|to ask the daemon|training (begins|goes on)|Gloo\]"
    r"|% of the time|waits (for|until)|Profiler record function|^weightmesh: summary: "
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
