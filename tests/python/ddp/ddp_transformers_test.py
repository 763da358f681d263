"""Tests that a killed machine rejoins a transformers Trainer under `weightmesh run --ddp`.

Two real launchers run the script, and rank 0 is killed and started again. After its return, no
sample may be used twice in an epoch, and it must write the last checkpoint. ddp_frameworks_test.py
has the related tests that do not run in CI.
"""

import unittest

from ddp.framework_jobs import EPOCH_STEPS, STEPS, FrameworkTest


class Transformers(FrameworkTest):
    def test_rank_0_of_transformers_comes_back(self):
        samples = self.comes_back("transformers", lost=0)
        for end in range(len(samples), 0, -EPOCH_STEPS):
            of_epoch = sum(samples[max(end - EPOCH_STEPS, 0) : end], [])
            self.assertEqual(len(set(of_epoch)), len(of_epoch))
        self.assertTrue((self.folder / f"disk0/out/checkpoint-{STEPS}/model.safetensors").exists())
        self.assertEqual(self.assert_equal_on([0, 1], "evaluated labels"), [4 + 8])


if __name__ == "__main__":
    unittest.main()
