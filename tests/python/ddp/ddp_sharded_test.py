"""`weightmesh run --ddp` with FSDP2, on two machines of two ranks."""

import unittest

from ddp.ddp_jobs import NEWS, RESCUED
from ddp.sharded_jobs import SHARDED, ShardedTest


class Scripts(ShardedTest):
    def test_all_layouts_learn_and_the_rest_is_refused(self):
        names, ranks = ("interface", "axes", "layouts", "thaws", "saves_alone", "wrong"), range(4)
        self.assert_ends(launch := self.ddp("--local=2", "--nproc-per-node=2", SHARDED, *names), 0)
        lines = [x for x in launch.errors().splitlines() if RESCUED not in x]
        self.assertEqual([x for x in lines if not NEWS.search(x)], [])
        self.assertIn("cpu:gloo", *self.assert_equal_on(ranks, "interface"))
        self.assertEqual(self.assert_equal_on(ranks, "axes"), [[0, 1, 2, 3, 4]] * 2)
        self.assert_layouts_are_right(ranks)
        for name in "thaws", "saves_alone":
            self.assert_has_learned(ranks, name)
        cures = "fsdp_version: 2", "replicate degree of 2", "pipeline", "full_tensor()"
        for refusal, cure in zip(self.assert_equal_on(ranks, "refusal"), cures):
            self.assertIn(cure, refusal)


if __name__ == "__main__":
    unittest.main()
