"""Tests writing and reading checkpoint files of NumPy arrays, without a daemon.

They cover the stored types, old formats, and concurrent writers. Most cases also apply to the files
of PyTorch modules.

A writer fills a temporary file, its *draft*, and then renames it. The *record of the course* is the
sync planner's state, which a checkpoint stores beside the model.
"""

import errno
import multiprocessing
import os
import pathlib
import resource
import signal
import tempfile
import time
import unittest
import zipfile
from unittest import mock

import numpy

import meshes  # noqa: F401
from checkpoint.checkpoint_samples import FOLDER, assert_same, at_step, state_without_torch, values

from weightmesh._storage import draft as _draft
from weightmesh._storage.format import read_checkpoint, write_checkpoint

FORK = multiprocessing.get_context("fork")


class EitherKind:
    """A mixin for NumPy and PyTorch files. A subclass has `model(value, width)` and `sample`."""

    state = staticmethod(state_without_torch)

    def setUp(self):
        folder = tempfile.TemporaryDirectory(prefix="weightmesh-")
        self.addCleanup(folder.cleanup)
        self.folder = pathlib.Path(folder.name)
        self.path = self.folder / "model.pt"

    def write(self, step, state=None, run_id="run", since=0.0):
        """Writes a checkpoint in which all weights have the value `step`."""
        rest = at_step(step, state or {}, run_id=run_id)
        return write_checkpoint(self.path, self.model(step), rest, since)

    def assert_holds(self, step):
        model = self.model(-1)
        self.assertEqual(read_checkpoint(self.path, model).version.step, step)
        self.assertEqual(values(model), {step})

    def assert_refused(self, cause, width=2):
        """Asserts that reading fails with the file and the cause, and changes no weight."""
        model = self.model(-1, width)
        with self.assertRaisesRegex(ValueError, cause) as caught:
            read_checkpoint(self.path, model)
        self.assertIn(str(self.path), str(caught.exception))
        self.assertEqual(values(model), {-1})

    def test_a_missing_file_is_a_first_start_and_folders_are_made(self):
        self.path = self.folder / "a/b/model"
        self.assertIsNone(read_checkpoint(self.path, self.model(0)))
        self.assertTrue(self.write(3))
        self.assert_holds(3)
        self.assertEqual(os.listdir(self.path.parent), ["model"])

    def test_the_state_comes_back_with_its_types(self):
        state = self.state()
        self.write(1, {**state, "functions": {"rule": lambda: 0, "n": 1}})
        found = read_checkpoint(self.path, self.model(0)).state
        assert_same(found, {**state, "functions": {"n": 1}})

    def test_the_record_of_the_course_comes_back(self):
        course = {"warm_up": 1000, "curve": [1.5, None]}
        write_checkpoint(self.path, self.model(1), at_step(1, self.state(), course), since=0.0)
        found = read_checkpoint(self.path, self.model(0))
        assert_same((found.state, found.course), (self.state(), course))

    def test_format_1_still_opens(self):
        model = self.model(0)
        version, state, course, *_ = read_checkpoint(FOLDER / self.sample, model)
        self.assertEqual((version.step, values(model), course), (7, {7}, None))
        assert_same(state, state_without_torch())

    def test_what_cannot_be_stored_is_named(self):
        with self.assertRaisesRegex(TypeError, r"state\['a'\]\['b'\]\[0\], which is a object"):
            self.write(1, {"a": {"b": [object()]}})

    def test_nan_replaces_nothing_and_infinity_is_stored(self):
        self.write(1)
        model = self.model(2)
        bias = (model if isinstance(model, dict) else model.state_dict())["0.bias"]
        bias[1] = float("nan")
        with self.assertRaisesRegex(ValueError, "0.bias holds NaN"):
            write_checkpoint(self.path, model, at_step(2, {}), since=0)
        self.assert_holds(1)
        bias[1] = -float("inf")
        self.assertTrue(write_checkpoint(self.path, model, at_step(2, {}), since=0))

    def test_diverged_weights_are_neither_written_nor_resumed(self):
        for value, name in (float("inf"), "infinity"), (float("nan"), "NaN"):
            model = self.model(2)
            (model if isinstance(model, dict) else model.state_dict())["0.bias"][1] = value
            with self.assertRaisesRegex(ValueError, f"0.bias holds {name}.* not written"):
                write_checkpoint(self.path, model, at_step(2, {}), since=0)
            with mock.patch("weightmesh._storage.files.check_before_write"):
                write_checkpoint(self.path, model, at_step(2, {}), since=0)
            self.assert_refused(f"damaged: 0.bias holds {name}.* lower the learning rate")

    def rewrite(self, change):
        """Replaces each member of the file by change(its name, its bytes), and a new checksum."""
        with zipfile.ZipFile(self.path) as archive:
            members = {name: archive.read(name) for name in archive.namelist()}
        with zipfile.ZipFile(self.path, "w") as archive:
            for name, content in members.items():
                archive.writestr(name, change(name, content))

    def test_only_a_later_step_of_this_run_and_of_this_start_is_kept(self):
        since = time.time()
        self.write(9)
        self.assertFalse(self.write(8, since=since))
        self.assert_holds(9)
        self.assertTrue(self.write(9, since=since))
        self.assertTrue(self.write(8, since=time.time()))
        self.assertTrue(self.write(7, run_id="other", since=since))
        self.assert_holds(7)

    def test_a_writer_that_is_overtaken_keeps_the_later_step(self):
        commit = _draft.Draft.commit

        def overtake(draft, may_replace):
            with mock.patch.object(_draft.Draft, "commit", commit):
                self.assertTrue(self.write(6))
            self.assertTrue(draft.location.exists())
            return commit(draft, may_replace)

        with mock.patch.object(_draft.Draft, "commit", overtake):
            self.assertFalse(self.write(5))
        self.assert_holds(6)
        self.assertEqual(os.listdir(self.folder), ["model.pt"])

    def test_many_writers_and_readers_at_once(self):
        def work(first):
            for step in range(first, 40, 4):
                self.write(step)
                model = self.model(-1)
                found = read_checkpoint(self.path, model).version.step
                self.assertGreaterEqual(found, step)
                self.assertEqual(values(model), {found})

        processes = [FORK.Process(target=work, args=(k,)) for k in range(4)]
        for process in processes:
            process.start()
        for process in processes:
            process.join()
        self.assertEqual([process.exitcode for process in processes], [0] * 4)
        self.assert_holds(39)
        self.assertEqual(os.listdir(self.folder), ["model.pt"])

    def test_killed_writers_leave_the_file_and_no_pile(self):
        def die_while_writing():
            with mock.patch("os.replace", lambda *unused: os.kill(os.getpid(), signal.SIGKILL)):
                self.write(2)

        self.write(1)
        for _ in range(3):
            process = FORK.Process(target=die_while_writing)
            process.start()
            process.join()
            self.assertEqual(len(list(self.folder.glob(".*draft*"))), 1)
            self.assert_holds(1)
        self.write(3)
        self.assertEqual(os.listdir(self.folder), ["model.pt"])

    def test_the_draft_of_another_machine_is_removed_only_when_it_is_old(self):
        draft = self.folder / f".model.pt.draft-{'0' * 8}-{'0' * 12}"
        draft.touch()
        self.write(1)
        self.assertTrue(draft.exists())
        os.utime(draft, (0, 0))
        self.write(2)
        self.assertFalse(draft.exists())

    def test_a_paused_writer_or_a_disk_without_locks_stops_nobody(self):
        with _draft.writer_lock(self.path), mock.patch.object(_draft, "_LOCK_WAIT_SECONDS_MAX", 0):
            self.assertTrue(self.write(1))
        with mock.patch("fcntl.flock", side_effect=OSError(errno.ENOLCK, "")):
            self.assertTrue(self.write(2))
        self.assert_holds(2)

    def test_a_full_disk_keeps_the_file(self):
        self.write(1)
        limits = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (20_000, limits[1]))
        try:
            with self.assertRaisesRegex(OSError, "cannot write .*model.pt: File too large"):
                self.write(2, {"large": {"x": numpy.ones(100_000)}})
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        self.assert_holds(1)
        self.assertEqual(os.listdir(self.folder), ["model.pt"])

    def test_a_link_to_the_file_stays_and_a_folder_is_refused(self):
        self.path.symlink_to("elsewhere")
        self.write(1)
        self.assertTrue(self.path.is_symlink() and (self.folder / "elsewhere").is_file())
        self.path = self.folder
        self.assert_refused("not a file")
        with self.assertRaisesRegex(ValueError, "is a folder"):
            self.write(1)

    def test_broken_and_foreign_files_are_refused_and_can_be_replaced(self):
        self.write(5)
        whole = self.path.read_bytes()
        other_kind = next(f for f in FOLDER.glob("format_1.*[zt]") if f.name != self.sample)
        for content, cause in [
            (b"", "damaged: it is empty"),
            (whole[:-30], "damaged: its end is missing"),
            (whole.replace(numpy.float32(5).tobytes(), bytes(4), 1), "damaged: .* checksum"),
            (b"some text", "not a checkpoint"),
            (other_kind.read_bytes(), "not a checkpoint"),
        ]:
            self.path.write_bytes(content)
            self.assert_refused(cause)
            self.assertTrue(self.write(5))

    def test_no_changed_byte_gives_other_weights(self):
        self.write(5)
        whole, model = self.path.read_bytes(), self.model(-1)
        directory = whole.index(b"PK\x01\x02")  # no checksum covers the zip file's directory
        for place in [*range(0, directory, 29), *range(directory, len(whole))]:
            changed = bytes([whole[place] ^ 0x10])
            self.path.write_bytes(whole[:place] + changed + whole[place + 1 :])
            try:
                self.assertEqual(read_checkpoint(self.path, model), at_step(5, {}), place)
                self.assertEqual(values(model), {5}, place)
            except ValueError as error:
                self.assertIn(str(self.path), str(error))

    def test_a_later_format_and_another_model_are_refused(self):
        self.write(1)
        self.assert_refused(r"another model: its 0.\w+ has shape \(2,.*not \(3,", width=3)
        with mock.patch("weightmesh._storage.entries.FORMAT", 2):
            self.write(2)
        self.assert_refused("has format 2.*later release")


class Arrays(EitherKind, unittest.TestCase):
    sample = "format_1.npz"

    @staticmethod
    def model(value, width=2):
        shapes = {"0.weight": (width, 2), "0.bias": width}
        return {name: numpy.full(shape, value, numpy.float32) for name, shape in shapes.items()}

    def test_a_false_array_size_is_refused(self):
        def claim_petabytes(name, content):
            shape = b"(2,), }" if "bias" in name else b"(), }"
            false = b"(999999999999999,), }"
            return content.replace(shape.ljust(len(false)), false) if name == member else content

        for member in "model.0.bias.npy", "step.npy":
            self.path.unlink(missing_ok=True)
            self.write(1)
            self.rewrite(claim_petabytes)
            self.assert_refused(f"damaged: its array {member[:-4]} claims to have")

    def test_a_real_lack_of_memory_names_the_file(self):
        self.write(1)
        lacks = mock.patch("numpy.lib.format.read_array", side_effect=MemoryError)
        with lacks, self.assertRaisesRegex(MemoryError, "memory to read the checkpoint .*model.pt"):
            read_checkpoint(self.path, self.model(0))

    def test_plain_numpy_reads_it(self):
        self.write(4, state_without_torch())
        with numpy.load(self.path) as found:
            self.assertEqual((found["step"], found["model.0.bias"].tolist()), (4, [4, 4]))


if __name__ == "__main__":
    unittest.main()
