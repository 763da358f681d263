"""Tests how a checkpoint is written: by which replica, with which copies, and with which I/O.

Replicas that share a file must write it once, and another must take over if the writer fails.

The replica that holds a file's *lease* writes it. A write in the background needs a copy of the
weights, and one that blocks the training does not. The replicas are threads of the test, attached
to a real daemon.
"""

import contextlib
import errno
import multiprocessing
import signal
import threading
import unittest
from unittest import mock

import numpy

from checkpoint.saver_test import EVERY_SECONDS, CheckpointTest, new_model, stored
from meshes import SECONDS_MAX, in_threads

from weightmesh._storage import capture, lease
from weightmesh._storage.files import ArrayFile


class WritesTest(CheckpointTest):
    def watch_dumps(self, before=lambda entries, file: None):
        """Calls `before` at the start of each write. Returns a list that collects its results."""
        found, dump = [], ArrayFile._dump

        def watched(storage, *arguments):
            found.append(before(*arguments))
            dump(storage, *arguments)

        self.enterContext(mock.patch.object(ArrayFile, "_dump", watched))
        return found


class Writers(WritesTest):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(lease, "_SILENT_SECONDS", SECONDS_MAX))

    def save_three(self, failures):
        """Three replicas save to one path, and the first writes raise `failures`.

        Returns the steps that they then find there, and the number of writes. No write begins until
        all have asked for the lease.
        """
        asked, wait = threading.Barrier(3, timeout=SECONDS_MAX), lease.Lease.wait

        def fail(*unused):
            if failures:
                raise failures.pop()

        def work(mesh, model):
            mesh.step()
            with contextlib.suppress(OSError):
                mesh.save(self.path)
                return stored(self.path)[0]
            return 0

        def wait_together(*arguments):
            asked.wait()
            return wait(*arguments)

        dumps = self.watch_dumps(fail)
        with mock.patch.object(lease.Lease, "wait", wait_together):
            return sorted(self.train([new_model() for _ in "abc"], work)), len(dumps)

    def test_one_replica_saves_and_the_others_wait_for_its_file(self):
        self.assertEqual(self.save_three([]), ([1, 1, 1], 1))

    def test_the_next_one_writes_if_that_fails(self):
        self.assertEqual(self.save_three([OSError()]), ([0, 1, 1], 1))

    def test_a_second_save_of_one_step_is_written(self):
        with self.start(checkpoint=None) as mesh:
            for value in 1, 2:
                self.model["w"][:] = value
                mesh.save(self.path)
                self.assertEqual(stored(self.path), (0, value))

    def test_by_the_clock_each_file_is_copied_once_and_a_survivor_takes_over(self):
        paths = self.path, self.path, self.new_folder() / self.path.name
        rare = {"replicas_min": 3, "local_steps": 100, "local_steps_from": 0}
        meshes = in_threads(
            lambda k: self.mesh(new_model(), f"r{k}", checkpoint=paths[k], **rare), 0, 1, 2
        )
        spy = mock.patch.object(ArrayFile, "prepare", autospec=True, side_effect=ArrayFile.prepare)
        copies = self.enterContext(spy)
        for mesh in meshes:
            self.addCleanup(mesh.leave)
        for step, alive in (1, meshes), (2, meshes), (3, meshes[1:]):
            self.clock.seconds += EVERY_SECONDS
            for mesh in alive:
                mesh.step()
                mesh._checkpointer.file.wait()
                self.assertEqual(mesh._checkpointer.writes.saved.step, step)  # what operators see
            self.assertEqual([stored(path)[0] for path in paths], [step] * 3)
            self.assertEqual(copies.call_count, 2 * step)

    def test_a_holder_that_has_died_or_is_silent_loses_the_lease(self):
        holder = multiprocessing.get_context("fork").Process(
            target=lambda: lease.Lease(self.path).wait()
        )
        holder.start()
        holder.join()
        self.assertTrue(any(self.folder.iterdir()))
        first, second, third = (lease.Lease(self.path) for _ in range(3))
        self.assertTrue(first.wait(on_wait=first.cancel))
        self.assertFalse(second.wait(on_wait=second.cancel))
        with mock.patch.object(lease, "_SILENT_SECONDS", 0):
            self.assertTrue(third.wait())
        for each, is_held in (first, True), (third, False):
            each.close()
            self.assertEqual(any(self.folder.iterdir()), is_held)


class Costs(WritesTest):
    def is_copy(self, entries, _):
        return not numpy.shares_memory(entries["model"]["w"], self.model["w"])

    def test_only_a_write_beside_the_training_copies(self):
        copies, mesh = self.watch_dumps(self.is_copy), self.start()
        self.learn(mesh, seconds=EVERY_SECONDS)
        signal.raise_signal(signal.SIGUSR1)
        with self.assertLogs("weightmesh"), self.assertRaises(SystemExit):
            self.learn(mesh)
        self.assertEqual((copies, stored(self.path)), ([True, False], (2, 2)))

    def test_without_room_for_a_copy_the_training_waits(self):
        self.assertTrue(0 < capture._free_bytes() < 2**50)
        # The model has 400 bytes, and a copy may take only half of the free memory.
        self.enterContext(mock.patch.multiple(capture, _SMALL_BYTES=0, _free_bytes=lambda: 700))
        copies = self.watch_dumps(self.is_copy)
        with self.assertLogs("weightmesh", "WARNING") as logs, self.start() as mesh:
            for step in 1, 2:
                self.learn(mesh, seconds=EVERY_SECONDS)
                self.assertEqual(stored(self.path), (step, step))
        self.assertEqual((copies, len(logs.output)), ([False, False], 1))

    def test_a_file_is_written_in_order(self):
        can_seek = self.watch_dumps(lambda _, file: hasattr(file, "seek"))
        with self.start() as mesh:
            self.learn(mesh)
        self.assertEqual(can_seek, [False])

    def test_a_mount_that_cannot_rename_is_refused_at_the_start(self):
        with mock.patch("os.replace", side_effect=OSError(errno.ENOSYS, "Not implemented")):
            self.assertRaisesRegex(ValueError, "Not implemented.*s3://", self.start)
        self.assertEqual(list(self.folder.iterdir()), [])


if __name__ == "__main__":
    unittest.main()
