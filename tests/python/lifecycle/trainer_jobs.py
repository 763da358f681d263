"""TrainerJobTest: runs trainers.py on machines that each have a working folder of their own.

It is the base class for tests that end and restart jobs. Each machine is a real `weightmesh run` on
loopback. `way` selects how the script trains, and `out` where it saves. The script records each
step as a *note*, which the test reads.
"""

import os
import pathlib

from ddp.ddp_jobs import ForkingDdpTest
from launcher.launches import eventually

SCRIPT = pathlib.Path(__file__).resolve().with_name("trainers.py")
SAVE_STEPS = 20


class TrainerJobTest(ForkingDdpTest):
    way = "ddp-plain"
    out = "out"
    machines = 2

    def disk(self, k):
        (folder := self.folder / f"disk{k}").mkdir(exist_ok=True)
        return folder

    def begin(self, k, *options, **variables):
        """Starts the launcher of machine k."""
        if "://" not in self.out:
            (self.disk(k) / self.out).mkdir(exist_ok=True)
        if "ddp" in self.way:
            options = "--ddp", *options
        words = self.line(k, *options, replicas=self.machines)
        variables.update(
            NOTES=str(self.folder),
            MACHINE=str(k),
            OMP_NUM_THREADS="1",
            HOME=str(self.disk(k)),
            WEIGHTMESH_RUN_ID=self.folder.name,  # parallel tests use the same token
        )
        if checkout := os.environ.get("WEIGHTMESH_TEST_CHECKOUT"):
            variables["PYTHONPATH"] = f"{checkout}/client/python"
        return self.launch(
            *words, *self.python, SCRIPT, self.way, self.out, cwd=self.disk(k), **variables
        )

    def begin_all(self, *options, **variables):
        return [self.begin(k, *options, **variables) for k in range(self.machines)]

    def steer(self, *words):
        """Runs an operator's command, such as `weightmesh stop`, on this job, and waits for it."""
        (command := self.weightmesh(*words, f"--run={self.folder.name}")).wait()
        return command

    def step_of(self, k):
        """The last step that machine k has begun, or -1."""
        notes = self.notes(k, "step")
        return notes[-1][0] if notes else -1

    def await_step(self, launch, k, step):
        def has_come():
            has_ended = launch.process.poll() is not None
            if self.step_of(k) >= step:
                return True
            self.assertFalse(has_ended, launch)
            return False

        eventually(has_come, launch.__str__)


class PlainJobTest(TrainerJobTest):
    """For jobs that restart. A note "start" is [resumed step, restart count]."""

    def train(self, *options, steps=SAVE_STEPS + 2, **variables):
        launches = self.begin_all(*options, **variables)
        for k, launch in enumerate(launches):
            self.await_step(launch, k, steps)
        return launches

    def await_start(self, launches, count=2):
        """Waits for start number `count`, and returns the step at which all have resumed."""
        for k, launch in enumerate(launches):
            self.await_note(launch, k, "start", count)
            self.await_note(launch, k, "step", len(self.notes(k, "step")) + 1)
        return self.assert_equal_on(range(self.machines), "start")[count - 1][0]
