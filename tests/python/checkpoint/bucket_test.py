"""Tests checkpoints at URLs, mostly against an S3 server on loopback (buckets.py).

They cover saving and resuming, failed and hanging uploads, renewed credentials, and the local copy
that replaces a refused last write.

Urls tests one Mesh in this process, and Launches tests whole jobs of `weightmesh run`.
"""

import contextlib
import io
import os
import pathlib
import shutil
import sys
import threading
import traceback
import unittest
from unittest import mock

import fsspec
import numpy

from checkpoint.buckets import Bucket
from checkpoint.saver_test import EVERY_SECONDS, CheckpointTest, full_disk, new_model, stored
from launcher.launcher_test import FIRST, LauncherTest, python
from launcher.launches import eventually
from meshes import SECONDS_MAX

from weightmesh._storage import lease
from weightmesh._checkpoint import retries
from weightmesh._storage.upload import Upload

URL = "s3://runs/run.npz"
BUCKET = Bucket()
TRAINER = f"""
import numpy, weightmesh
weights = numpy.full(100, float(os.environ["ORIGIN"]), "f")
mesh = weightmesh.Mesh(dict(w=weights), local_steps="auto", checkpoint={URL!r},
                       checkpoint_every=float(os.environ["EVERY"]))
tell("begins", step=mesh.steps, weight=float(weights[0]))
for _ in range(int(os.environ["STEPS"])):
    mesh.step()
"""


def setUpModule():
    unittest.enterModuleContext(BUCKET)


def in_bucket(name="run.npz"):
    """Returns the step and the first weight of a checkpoint in the bucket."""
    return stored(io.BytesIO(BUCKET.read(name)))


class Part:
    def __init__(self, **values):
        self.values = values

    def state_dict(self):
        return self.values

    def load_state_dict(self, values):
        self.values = values


class Urls(CheckpointTest):
    def setUp(self):
        super().setUp()
        BUCKET.clear()
        self.path = URL
        # A checkpoint that the store refuses is saved here.
        self.enterContext(contextlib.chdir(self.folder))
        self.enterContext(mock.patch.multiple(retries, _OUTAGE_SECONDS_MAX=0, _PAUSE_SECONDS=0))
        self.enterContext(mock.patch.multiple(lease, _URL_POLL_SECONDS=0.01, _BEAT_SECONDS=0.1))

    def job(self, steps, **options):
        """Runs a job of one replica, and returns the step at which it has begun."""
        with self.start(**options) as mesh:
            began = mesh.steps
            for _ in mesh.until(steps):
                self.learn(mesh)
        return began

    def test_a_job_resumes_and_starts_over_and_no_object_is_lost(self):
        with self.assertNoLogs("weightmesh", "WARNING"):
            self.assertEqual([self.job(2), self.job(3), self.job(1, start_over="x")], [0, 2, 0])
        found = {name: in_bucket(name) for name in BUCKET.names()}
        self.assertEqual(found, {"run.npz": (1, 1), "run.npz.job-2-step-3": (3, 3)})

    def test_save_and_resume_in_each_kind_of_store(self):
        for url in URL, "memory://runs/run.npz", f"file://{self.folder}/run.npz":
            with self.subTest(url), self.start(checkpoint=None, resume=url) as mesh:
                self.learn(mesh)
                mesh.save(url)
                self.learn(mesh)
                with full_disk():
                    self.assertRaises(OSError, mesh.save, url)
                self.assertEqual(self.job(0, checkpoint=None, resume=url), 1)
                system, path = fsspec.core.url_to_fs(url.rpartition("/")[0])
                self.assertEqual(len(system.ls(path, refresh=True)), 1)

    def test_a_broken_upload_keeps_the_object_and_the_training_goes_on(self):
        # The upload has parts of 5 MiB (buckets.py), so this needs a second one, which is refused.
        state = {"large": Part(x=numpy.zeros(6 << 20, "b"))}
        with self.assertLogs("weightmesh", "ERROR") as logs, self.start(state=state) as mesh:
            self.learn(mesh)
            mesh.save(URL)
            BUCKET.refuses = "partNumber=2"
            self.learn(mesh, seconds=EVERY_SECONDS)
            self.repeat(lambda: self.learn(mesh), until=lambda _: logs.output)
            self.assertEqual((BUCKET.names(), in_bucket()), (["run.npz"], (1, 1)))
            self.assertNotIn("Uploads", BUCKET.client.list_multipart_uploads(Bucket="runs"))
            BUCKET.refuses = None
        self.assertRegex(logs.output[0], f"lags behind.*{URL}.*AccessDenied")
        self.assertEqual(in_bucket(), (mesh.steps, mesh.steps))

    def test_a_store_that_fails_is_neither_a_missing_nor_a_damaged_file(self):
        self.job(1)
        BUCKET.refuses = "GET /runs/run.npz"
        for options in {}, {"start_over": "x"}, {"checkpoint": None, "resume": URL}:
            self.assertRaisesRegex(ValueError, "^cannot read.*there$", self.start, **options)
        with self.start(checkpoint=None) as mesh:
            self.assertRaisesRegex(OSError, "AccessDenied", mesh.save, URL)
        self.assertEqual(BUCKET.names(), ["run.npz"])

    def test_one_of_the_replicas_that_share_an_object_takes_its_order_of_the_data(self):
        self.job(1, state={"loader": Part(seed=7)})
        loaders = Part(seed=1), Part(seed=2)
        with self.start(state={"loader": loaders[0]}), self.start(state={"loader": loaders[1]}):
            self.assertEqual([each.values["seed"] for each in loaders], [7, 2])
        self.assertEqual(BUCKET.names(), ["run.npz"])

    def test_a_refused_last_write_goes_to_the_disk_and_the_next_start_uploads_it(self):
        self.job(1)
        failure = self.assertRaisesRegex(OSError, "Forbidden.*weightmesh-unsaved")
        with self.assertLogs("weightmesh"), failure, self.start() as mesh:
            BUCKET.refuses = "."
            for _ in mesh.until(3):
                self.learn(mesh)
        self.assertRaisesRegex(ValueError, "safe in .*weightmesh-unsaved", self.start)
        BUCKET.refuses = None
        with self.assertLogs("weightmesh"):
            self.assertEqual(self.job(3), 3)
        self.assertEqual((in_bucket(), list(self.folder.iterdir())), ((3, 3), []))

    def test_the_model_is_on_the_disk_while_its_last_upload_hangs(self):
        copies, commit = [], Upload.commit

        def hang(*arguments):
            copies.extend(
                map(stored, eventually(lambda: list(self.folder.glob("weightmesh-*")), str))
            )
            return commit(*arguments)

        with self.assertNoLogs("weightmesh", "WARNING"), self.start() as mesh:
            self.enterContext(mock.patch.object(retries, "_QUICK_UPLOAD_SECONDS", 0))
            self.enterContext(mock.patch.object(Upload, "commit", hang))
            self.learn(mesh)
        self.assertEqual((copies, in_bucket(), list(self.folder.iterdir())), ([(1, 1)], (1, 1), []))

    def test_renewed_keys_are_read(self):
        with self.assertNoLogs("weightmesh", "WARNING"), self.start() as mesh:
            self.learn(mesh)
            renewed = mock.patch.dict(os.environ, AWS_ACCESS_KEY_ID="renewed")
            with renewed, mock.patch("checkpoint.buckets.KEY", "renewed"):
                mesh.save(URL)
        self.assertEqual(in_bucket(), (1, 1))

    def test_the_last_write_cancels_an_upload_for_which_no_epoch_has_waited(self):
        self.addCleanup(BUCKET.release.set)
        with self.assertNoLogs("weightmesh", "WARNING"), self.start() as mesh:
            BUCKET.holds_once = "partNumber"
            for epoch, steps in mesh.epochs(4, 1):
                for _ in steps:
                    self.learn(mesh, seconds=EVERY_SECONDS)
                if epoch == 0:
                    upload = mesh._checkpointer.writes._running.thread
                    eventually(lambda: not BUCKET.holds_once, str)
        upload.join(SECONDS_MAX)
        self.assertEqual((upload.is_alive(), in_bucket()), (False, (4, 4)))
        self.assertEqual(
            sum("partNumber" in each for each in BUCKET.requests if "/run.npz" in each), 2
        )
        self.assertNotIn("Uploads", BUCKET.client.list_multipart_uploads(Bucket="runs"))

    def test_no_step_waits_for_the_store(self):
        answers = threading.Event()
        self.addCleanup(answers.set)
        with self.start() as mesh:
            with mock.patch.object(lease.Lease, "wait", lambda *_: answers.wait(SECONDS_MAX)):
                for _ in range(3):
                    self.learn(mesh, seconds=EVERY_SECONDS)
                self.assertFalse(mesh._checkpointer.file.election.is_over)
            answers.set()

    def test_what_cannot_work_is_refused_at_the_start_and_shows_no_secret(self):
        web = BUCKET.endpoint.replace("//", "//me:hidden@") + "/runs/run.npz?signature=hidden"
        for options, text in (
            ({"checkpoint": "s3://missing/run.npz"}, "bucket does not exist"),
            ({"checkpoint": "s3://runs"}, "names no object"),
            ({"checkpoint": "s3://me:hidden/hidden@runs/run.npz"}, "AWS_ACCESS_KEY_ID"),
            ({"checkpoint": pathlib.Path(URL)}, "drops a slash"),
            ({"checkpoint": f"simplecache::{URL}"}, "chain"),
            ({"checkpoint": web}, "only be read"),
            ({"checkpoint": None, "resume": web}, "cannot read.*403"),
        ):
            with self.subTest(text), self.assertRaisesRegex(ValueError, text) as caught:
                self.start(**options)
            self.assertNotIn("hidden", "".join(traceback.format_exception(caught.exception)))
        with mock.patch.dict(sys.modules, fsspec=None):
            self.assertRaisesRegex(ValueError, "pip install s3fs", self.start)
            self.mesh(new_model(), "r", checkpoint=self.folder / "run").leave()


class Launches(LauncherTest):
    def machine(self, *words, **variables):
        disk = self.new_folder()
        variables = {"HOME": str(disk), "TMPDIR": str(disk), **variables}
        launch = self.launch(*words, *python(TRAINER), cwd=disk, **variables)
        launch.disk = disk
        return launch

    def machines(self, **variables):
        first = self.machine(*FIRST, **variables)
        return first, self.machine(*first.join_options(), **variables)

    def test_a_job_whose_machines_all_vanish_with_their_disks_resumes_from_the_bucket(self):
        BUCKET.clear()
        old = self.machines(ORIGIN="7", EVERY="0.5", STEPS="1000000000")
        eventually(lambda: "run.npz" in BUCKET.names(), old[0].__str__)
        for launch in old:
            launch.kill()
            shutil.rmtree(launch.disk, ignore_errors=True)
        for launch in self.machines(ORIGIN="9", EVERY="600", STEPS="3"):
            self.assert_ends(launch, 0)
            (begins,) = launch.events("begins")
            self.assertEqual((begins["step"] > 0, begins["weight"]), (True, 7))
        self.assertEqual(BUCKET.names(), ["run.npz"])
        self.assertGreater(in_bucket()[0], begins["step"])  # written at Python's exit

    def test_the_line_for_other_machines_has_no_secret(self):
        launch = self.launch(*FIRST, "true", "--in=https://me:hid/den@host/a.pt?signature=hidden")
        self.assertEqual(launch.line_for_others()[-1], "--in=https://***@host/a.pt?***")

    def test_bad_keys_fail_at_the_start(self):
        launch = self.machine(ORIGIN="1", EVERY="600", AWS_ACCESS_KEY_ID="wrong")
        self.assertEqual((launch.wait(), launch.output()), (1, ""))
        self.assertRegex(launch.errors(), f"{URL} cannot be written.*InvalidAccessKeyId.*keys")


if __name__ == "__main__":
    unittest.main()
