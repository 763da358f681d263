"""Tests Mesh(checkpoint=): it saves periodically and at the end, and survives a failing disk.

The replicas run in this process with a real daemon, and a fake clock makes the periodic saves due.
Each step adds 1 to the weights, so a file's weight shows how much training it has. Weights are
*quantized* while a joiner has only an 8-bit copy of the model. Other test files reuse
CheckpointTest.
"""

import errno
import threading
import unittest
from unittest import mock

import numpy

from meshes import SECONDS_MAX, MeshTest, Scheduler

from weightmesh._storage.files import ArrayFile
from weightmesh._native.replica import Replica

EVERY_SECONDS = 600  # the default of checkpoint_every; a step of this length makes a write due


def new_model():
    return {"w": numpy.zeros(100, numpy.float32)}


def stored(path):
    """Returns the step and the first weight of a checkpoint."""
    with numpy.load(path) as file:
        return int(file["step"]), float(file["model.w"][0])


def full_disk():
    return mock.patch.object(ArrayFile, "_dump", side_effect=OSError(errno.ENOSPC, "No space"))


class CheckpointTest(MeshTest):
    def setUp(self):
        super().setUp()
        self.folder = self.new_folder()
        self.path, self.model, self.runs = self.folder / "run.npz", new_model(), 0
        self.enterContext(mock.patch("weightmesh._lifecycle.writes.monotonic", self.clock))

    def start(self, **options):
        """Starts a new job of one replica, with a new model and the same checkpoint path."""
        self.model, self.runs = new_model(), self.runs + 1
        options = {"checkpoint": self.path, "run_id": f"job-{self.runs}", **options}
        return self.mesh(self.model, "r", **options)

    def learn(self, mesh, seconds=0):
        """Takes one step, which lasts `seconds` on the fake clock."""
        self.model["w"] += 1
        self.clock.seconds += seconds
        mesh.step()


class Keeper(CheckpointTest):
    """Tests when the checkpoint is written, and what happens if that fails."""

    def written(self, mesh):
        """Waits for a background write, and returns the file's step, or None without a file."""
        mesh._checkpointer.file.wait()
        return stored(self.path)[0] if self.path.exists() else None

    def test_it_writes_every_ten_minutes_and_at_the_end(self):
        with self.assertNoLogs("weightmesh", "WARNING"), self.start() as mesh:
            found = []
            for _ in mesh.until(7):
                found.append(self.written(mesh))
                self.learn(mesh, seconds=EVERY_SECONDS // 3)
            self.assertEqual(found, [None, None, None, 3, 3, 3, 6])
            self.assertEqual(stored(self.path), (7, 7))
        with self.assertNoLogs("weightmesh", "WARNING"), self.start() as mesh:
            self.assertEqual(list(mesh.until(7)), [])
        self.assertEqual(stored(self.path), (7, 7))

    def test_replicas_that_share_the_file_leave_their_mean_there_without_a_warning(self):
        def work(mesh, model):
            for step in mesh.until(20):
                mesh.step()
                model["w"] += int(mesh.replica_name[1]) * (step == 19)
            return model["w"][0]

        with self.assertNoLogs("weightmesh", "WARNING"):
            models = [new_model() for _ in range(3)]
            ends = self.train(models, work, checkpoint=self.path, checkpoint_every=0)
        self.assertEqual((ends, stored(self.path)), ([1, 1, 1], (20, 1)))
        self.assertEqual(list(self.folder.iterdir()), [self.path])

    def test_the_training_goes_on_while_a_copy_is_written(self):
        may_write, dump = threading.Event(), ArrayFile._dump

        def slow(*arguments):
            self.assertTrue(may_write.wait(SECONDS_MAX))
            dump(*arguments)

        with mock.patch.object(ArrayFile, "_dump", slow), self.start(checkpoint_every=0) as mesh:
            for _ in mesh.until(5, total=10):
                self.learn(mesh)
            may_write.set()
            self.assertEqual((self.written(mesh), stored(self.path)), (1, (1, 1)))

    def test_a_full_disk_gives_one_error_and_is_tried_again_after_a_minute(self):
        with self.assertLogs("weightmesh", "ERROR") as logs, self.start() as mesh:
            for _ in mesh.until(1):
                self.learn(mesh)
            with full_disk():
                for _ in mesh.until(5):
                    self.assertEqual(self.written(mesh), 1)
                    self.learn(mesh, seconds=EVERY_SECONDS)
            for _ in mesh.until(7, total=10):
                self.learn(mesh, seconds=60)
            self.assertEqual(self.written(mesh), 6)
        self.assertEqual(["No space" in line for line in logs.output], [True])

    def test_nan_keeps_the_file_and_fails_the_job(self):
        mesh = self.start()
        with self.assertLogs("weightmesh", "ERROR"):
            for stop, change in (1, 0), (2, numpy.nan):
                for _ in mesh.until(stop):
                    self.learn(mesh)
                    self.model["w"] += change
        self.assertRaisesRegex(ValueError, "NaN", mesh.leave)
        self.assertEqual(stored(self.path), (1, 1))

    def test_a_break_is_saved_and_an_exception_is_not(self):
        with self.start() as mesh:
            for _ in mesh.until(9):
                self.learn(mesh)
                break
        with self.assertRaises(KeyError), self.start() as mesh:
            for _ in mesh.until(9):
                self.learn(mesh)
                raise KeyError
        self.assertEqual(stored(self.path), (1, 1))

    def test_a_write_within_a_step_knows_that_the_scheduler_follows(self):
        first, second = Scheduler(), Scheduler()
        with self.assertRaises(KeyError), self.start(state={"s": first}) as mesh:
            for _ in range(4):
                self.learn(mesh, seconds=EVERY_SECONDS // 3)
                first.step()
            raise KeyError
        with self.start(state={"s": second}) as mesh:
            self.assertEqual((mesh.steps, second.last_epoch), (3, 3))

    def test_a_scheduler_that_moves_between_two_loops_is_written(self):
        first, second = Scheduler(), Scheduler()
        with self.assertRaises(KeyError), self.start(state={"s": first}) as mesh:
            for _ in mesh.until(4):
                self.learn(mesh)
            first.step()
            for _ in mesh.until(8):
                raise KeyError
        with self.start(state={"s": second}) as mesh:
            self.assertEqual((mesh.steps, second.last_epoch), (4, 1))

    def test_quantized_weights_beat_no_file_and_never_replace_exact_ones(self):
        def job(steps, is_quantized):
            with mock.patch.object(
                Replica, "is_quantized", return_value=is_quantized
            ), self.start() as mesh:
                began = mesh.steps
                for _ in range(steps):
                    self.learn(mesh)
            return began, stored(self.path)[0]

        # Each job gives the step at which it began, and the step that it leaves at `self.path`.
        self.assertEqual(job(2, is_quantized=True), (0, 2))
        self.assertEqual(job(2, is_quantized=False), (2, 4))
        self.assertEqual(job(1, is_quantized=True), (4, 4))
        self.assertEqual(job(6, is_quantized=True), (4, 4))  # step 10 goes to PATH.quantized
        with self.assertLogs("weightmesh", "WARNING"):  # the exact file lacks most of the training
            self.assertEqual(job(1, is_quantized=False), (10, 11))

    def test_resume_serves_only_for_the_first_start(self):
        with self.start(checkpoint=self.folder / "base") as mesh:
            self.learn(mesh)
        for step in 1, 2:
            with self.start(resume=self.folder / "base") as mesh:
                self.assertEqual(mesh.steps, step)
                self.learn(mesh)

    def test_wrong_arguments_are_refused_at_the_start(self):
        for options, text in (
            ({"checkpoint": self.folder / "missing/run.npz"}, "has no folder"),
            ({"checkpoint": self.folder}, "not a file"),
            ({"checkpoint": True}, "must be a path"),
            ({"checkpoint_every": "10m"}, "must be seconds"),
            ({"checkpoint_every": -1}, "must be seconds"),
        ):
            self.assertRaisesRegex((ValueError, TypeError), text, self.start, **options)


if __name__ == "__main__":
    unittest.main()
