"""Tests that a job resumes from the object that an earlier release has uploaded to a bucket."""

import unittest

from resuming import ResumingTest
from stored_samples import SAMPLES

from checkpoint.buckets import Bucket


class Buckets(ResumingTest):
    def test_a_job_resumes_and_moves_nothing_aside(self):
        sample = "719d23ef/bucket.pt"
        with Bucket() as bucket:
            content = (SAMPLES / sample).read_bytes()
            bucket.client.put_object(Bucket="runs", Key="auto.pt", Body=content)
            self.assert_resumes(sample, path="s3://runs/auto.pt", method="auto")
            self.assertEqual(bucket.names(), ["auto.pt"])


if __name__ == "__main__":
    unittest.main()
