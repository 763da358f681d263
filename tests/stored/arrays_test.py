"""Tests that jobs with NumPy arrays resume from the checkpoints of every earlier release."""

import pathlib
import tempfile
import unittest
from unittest import mock

from resuming import REVISIONS, ResumingTest
from stored_samples import copy_sample

from weightmesh._mesh import writer as _writer
from weightmesh import is_writer
from weightmesh._base.model_version import VersionTracker


class Checkpoints(ResumingTest):
    def test_a_job_resumes_with_its_weights_its_step_and_its_state(self):
        for revision in REVISIONS:
            for name in "auto.npz", "fixed.npz":
                with self.subTest(revision=revision, name=name):
                    self.assert_resumes(f"{revision}/{name}")

    def test_the_loss_curve_in_the_record_survives_a_resume(self):
        for revision in REVISIONS[1:]:  # release 0.2 stored no record
            with self.subTest(revision):
                first, means, stretch = self.saved_again(f"{revision}/fixed.npz").course["curve"]
                self.assertEqual((first, len(means), stretch), (1.34889657497406, 8, 5))
                self.assertEqual(means[-1], 0.1548720747232437)

    def test_a_resumed_job_keeps_its_identity(self):
        for revision, job in ("719d23ef", 954383330325076985), ("4624cc8e", 9299998518160552834):
            with self.subTest(revision):
                self.assertEqual(self.saved_again(f"{revision}/fixed.npz").job.number, job)


class WriterStatus(unittest.TestCase):
    """The sample says that the folder holds the average of the run "stored" at step 40."""

    def may_write(self, run_id, step):
        """Asks for a replica that was cut off at `step`, and is older than the status file."""
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        tracker = VersionTracker(run_id, shared_step=step, began_at=0.0)
        tracker.is_apart = True
        with mock.patch.object(_writer, "_tracker", tracker):
            return is_writer(copy_sample("9d42c733/written", folder))

    def test_it_protects_the_model_from_a_replica_of_its_run_that_is_behind(self):
        with self.assertLogs("weightmesh", "WARNING"):
            self.assertFalse(self.may_write("stored", step=39))
        self.assertTrue(self.may_write("stored", step=41))
        self.assertTrue(self.may_write("another", step=39))


if __name__ == "__main__":
    unittest.main()
