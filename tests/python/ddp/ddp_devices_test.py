"""`weightmesh run --ddp` with CUDA tensors. The ranks of a machine talk by gloo."""

import unittest

from ddp.ddp_jobs import PLAIN, DdpTest


class Devices(DdpTest):
    def test_collectives_and_the_common_model(self):
        path = f"{PLAIN.parents[1]}:{self.environment()['PYTHONPATH']}"
        words = "--local=2", PLAIN, "collectives", "evaluates"
        self.assert_ends(launch := self.ddp(*words, DEVICE="cuda", PYTHONPATH=path), 0)
        self.assertNotIn("host memory", launch.errors())
        for event in "collectives", "first", "common", "last":
            self.assert_equal_on([0, 1], event)
        self.assertLess(self.notes(0, "loss")[0], 0.01)


if __name__ == "__main__":
    unittest.main()
