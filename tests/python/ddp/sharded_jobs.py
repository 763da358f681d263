"""ShardedTest: the base class for tests of FSDP2 scripts under `weightmesh run --ddp`.

The scripts are in sharded_scripts.py. Each rank records *notes*, such as its model's checksum
(digest) and loss, which the assertions here compare. A *layout* is a way to shard the model.
"""

import unittest

from ddp.ddp_jobs import PLAIN, DdpTest
from ddp.differential.installed import HAS_FSDP2

SHARDED = PLAIN.with_name("sharded_scripts.py")
LOSS_MAX = 0.2  # A model that lacks one machine's training has a loss of about 1.
_LAYOUTS = "FSDP2", "HSDP", "local copies", "replicate", "FSDP2 and TP", "HSDP and TP"


@unittest.skipUnless(HAS_FSDP2, "this PyTorch lacks parts of FSDP2 that the scripts use")
class ShardedTest(DdpTest):
    def environment(self, **variables):
        environment = super().environment(**variables)
        environment["PYTHONPATH"] += f":{SHARDED.parents[1]}"
        return environment

    def assert_has_learned(self, ranks, name):
        """Asserts that all ranks have one model with a low loss, and returns its digest."""
        ((digest, loss),) = self.assert_equal_on(ranks, name)
        self.assertLess(loss, LOSS_MAX, name)
        return digest

    def assert_layouts_are_right(self, ranks):
        """Checks each layout's gradient scale under three divide factors, and its final model."""
        for name in _LAYOUTS:
            replicas = len(ranks) // 2 if "TP" in name else len(ranks)
            self.assertEqual(self.assert_equal_on(ranks, f"gradient of {name}"), [1, replicas, 1])
            self.assert_has_learned(ranks, name)
