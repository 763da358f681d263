"""Generates a test for each combination of how a job ends, how it trains, and where it saves.

Each cell ends a job of two machines and starts it again. It checks the exit codes, the step from
which both machines go on, and that their weights have the training of that step.

The three axes are:
- WAYS to train: Mesh itself, a framework's callback, or an unchanged script under --ddp.
- PLACES to save: each machine's own disk, a shared folder, or a fake S3 bucket.
- ENDS: in those named "refused", the storage rejects writes at first.

Each `end_by_*` method ends the job, and returns the lowest and the highest step from which it may
resume. The machines are real launchers that run trainers.py, which HABITS varies.
"""

import contextlib
import itertools
import re
import signal

from checkpoint.buckets import Bucket
from launcher.jobs import JOB_IS_OVER
from lifecycle.trainer_jobs import SAVE_STEPS, TrainerJobTest

WAYS = "mesh", "transformers", "lightning", "ddp-plain", "ddp-transformers", "ddp-lightning"
PLACES = "local", "shared", "bucket"
ENDS = "finish", "stop", "sigterm", "ctrl_c", "sigusr1", "kill"
ENDS += (
    "stop_at_next_save",
    "refused_stop",
    "refused_sigterm",
    "refused_finish",
)
LAST_STEP = 2 * SAVE_STEPS
# The ends that apply only to some ways. In the other ways they equal another end, or the failing
# write would be the script's own.
ONLY_FOR = {
    "stop_at_next_save": ["ddp-plain"],
    "refused_stop": [each for each in WAYS if each != "ddp-plain"],
    "refused_sigterm": ["mesh", "transformers", "lightning"],
    "refused_finish": ["mesh"],
}


def all_cells():
    for end, way, place in itertools.product(ENDS, WAYS, PLACES):
        if way in ONLY_FOR.get(end, WAYS) and not (place == "bucket" and "transformers" in way):
            yield end, way, place


def add_cells(test, cells):
    for cell in cells:
        name = "_".join(["test", *cell]).replace("-", "_")
        setattr(test, name, lambda self, cell=cell: self.run_cell(*cell))


class TableTest(TrainerJobTest):
    @classmethod
    def setUpClass(cls):
        # First, so that the forks inherit this endpoint.
        cls.bucket = cls.enterClassContext(Bucket())
        super().setUpClass()

    def run_cell(self, end, way, place):
        self.bucket.clear()
        self.way = way
        self.habits = ""  # for the second start
        outs = {"local": "out", "shared": str(self.folder / "out"), "bucket": "s3://runs"}
        self.out = outs[place]
        lowest, highest = getattr(self, f"end_by_{end}")()
        # The mean weight at each step of the first start. It grows with the training.
        trained = {**dict(self.notes(1, "step")), **dict(self.notes(0, "step"))}
        for k in 0, 1:
            (self.folder / f"{k}.notes").unlink()
        firsts = []
        for k, launch in enumerate(self.begin_all(HABITS=self.habits)):
            self.await_step(launch, k, 0)
            firsts.append(self.notes(k, "step")[0])
        (step, weight), other = firsts
        self.assertEqual(other[0], step)
        self.assertTrue(0 < lowest <= step <= highest, (lowest, step, highest))
        nearest_step = min(trained, key=lambda x: abs(x - step))
        for each in weight, other[1]:
            self.assertAlmostEqual(each / trained[nearest_step], 1, delta=0.25)

    def train(self, **variables):
        launches = self.begin_all(**variables)
        for k, launch in enumerate(launches):
            self.await_step(launch, k, SAVE_STEPS + 3)
        return launches

    def assert_all_end(self, launches, *codes):
        for launch in launches:
            self.assertIn(launch.wait(), codes, launch)

    def last_steps(self):
        """Returns the range of the machines' final steps. The last step that began has finished."""
        return min(self.step_of(0), self.step_of(1)) + 1, max(self.step_of(0), self.step_of(1)) + 1

    def own_last_save(self):
        """Returns the range of steps for a script that resumes from its own periodic save."""
        self.habits = "resumes"
        lowest, highest = self.last_steps()
        return (lowest - 1) // SAVE_STEPS * SAVE_STEPS, highest

    @contextlib.contextmanager
    def refusing(self):
        """Makes all writes of checkpoints fail for the duration of the block."""
        self.bucket.refuses = "PUT|POST"
        folders = {self.disk(k) / self.out for k in (0, 1) if "://" not in self.out}
        for each in folders:
            each.rename(f"{each}.away")
            each.touch()
        yield
        self.bucket.refuses = None
        for each in folders:
            each.unlink()
            each.with_suffix(".away").rename(each)

    def end_by_finish(self):
        self.assert_all_end(self.begin_all(STEPS=str(LAST_STEP)), 0)
        self.habits = "resumes"
        return LAST_STEP, LAST_STEP

    def end_by_stop(self, launches=None, *options):
        launches = launches or self.train()
        self.assert_ends(stop := self.steer("stop", *options), 0)
        self.assert_all_end(launches, JOB_IS_OVER)
        self.assertFalse(self.notes(0, "returned"))
        step = int(re.search(r"saved step (\d+)", stop.output())[1])
        self.assertGreater(step, SAVE_STEPS + 2)
        repeats = re.search(r"repeats steps? (\d+)", stop.output())
        self.assertTrue(not repeats or (self.way == "ddp-plain" and not options), stop)
        resumed_step = int(repeats[1]) - 1 if repeats else step
        return resumed_step, resumed_step

    def end_by_stop_at_next_save(self):
        return self.end_by_stop(None, "--at-next-save")

    def end_by_signal(self, number, launches=None, codes=None):
        launches = launches or self.train()
        for launch in launches:
            launch.process.send_signal(number)
        self.assert_all_end(launches, *(codes or [128 + number]))
        return self.own_last_save() if "ddp" in self.way else self.last_steps()

    def end_by_sigterm(self):
        # Lightning's own handler ends with 0.
        codes = [0] if self.way == "ddp-lightning" else None
        return self.end_by_signal(signal.SIGTERM, codes=codes)

    def end_by_ctrl_c(self):
        # A forked script's exit code after KeyboardInterrupt.
        return self.end_by_signal(signal.SIGINT, codes=[1])

    def end_by_sigusr1(self):
        codes = [0] if self.way in ("transformers", "lightning") else None
        return self.end_by_signal(signal.SIGUSR1, codes=codes)

    def end_by_kill(self):
        launches = self.train(HABITS="saves_often")
        periodic = 0  # the step of a checkpoint that the Mesh has written
        if self.way == "mesh":
            periodic = int(launches[0].says(r"saved the model of step (\d+)")[1])
        for launch in launches:
            launch.kill()
        self.await_forks()
        return (periodic, self.last_steps()[1]) if periodic else self.own_last_save()

    def end_by_refused_stop(self):
        launches = self.train(HABITS="saves_rarely")
        with self.refusing():
            self.assert_ends(self.steer("stop"), 1)
            for k, launch in enumerate(launches):
                self.await_step(launch, k, self.step_of(k) + 3)
        return self.end_by_stop(launches)

    def end_by_refused_sigterm(self):
        launches = self.train(HABITS="saves_rarely")
        with self.refusing():
            return self.end_by_signal(signal.SIGTERM, launches)

    def end_by_refused_finish(self):
        (self.folder / "hold").touch()
        launches = self.train(STEPS=str(LAST_STEP))
        with self.refusing():
            (self.folder / "hold").unlink()
            self.assert_all_end(launches, 1)
        return LAST_STEP, LAST_STEP
