"""Tests transformers' Trainer under `weightmesh run --ddp`: its token counts, and a rejoin.

For the latter, rank 0 is killed and started again. After its return, no sample may be used twice in
an epoch, and it must write the last checkpoint. ddp_frameworks_test.py has the related tests.
"""

import unittest

from ddp.ddp_jobs import PLAIN
from ddp.framework_jobs import EPOCH_STEPS, STEPS, FrameworkTest


class Transformers(FrameworkTest):
    def test_rank_0_of_transformers_comes_back(self):
        samples = self.comes_back("transformers", lost=0)
        for end in range(len(samples), 0, -EPOCH_STEPS):
            of_epoch = sum(samples[max(end - EPOCH_STEPS, 0) : end], [])
            self.assertEqual(len(set(of_epoch)), len(of_epoch))
        self.assertTrue((self.folder / f"disk0/out/checkpoint-{STEPS}/model.safetensors").exists())
        self.assertEqual(self.assert_equal_on([0, 1], "evaluated labels"), [4 + 8])

    def test_each_token_counts_equally_if_the_loss_asks_for_that(self):
        script = PLAIN.with_name("token_scripts.py")
        self.assert_ends(self.ddp("--local=2", script, ACCELERATE_USE_CPU="true"), 0)
        mixed, by_machine, uncounted, _ = self.assert_equal_on([0, 1], "short")
        self.assertAlmostEqual(mixed, 1 / 16, delta=0.04)
        self.assertAlmostEqual(by_machine, 1 / 16, delta=0.04)
        self.assertAlmostEqual(uncounted, 1 / 2, delta=0.15)
        self.assertEqual({round(each, 3) for each in self.notes(0, "logged")[0]}, {0.693})
        self.assertEqual(self.assert_equal_on([0, 1], "kept"), [0], "the Trainers are deleted")


if __name__ == "__main__":
    unittest.main()
