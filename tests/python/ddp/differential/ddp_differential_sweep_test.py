"""Compares `weightmesh run --ddp` with real DDP on 400 generated scripts.

A seeded generator (generator.py) combines common training patterns into torchrun
scripts. Each has an expected *outcome*: it matches DDP, is refused, or stops after saving its
model. This is the long version of ddp_differential_test.py.
"""

import unittest

from ddp.differential.generator import SHARDED_SEEDS, generate
from ddp.differential.runner import FIRST_SEED, assert_all_pass


class DifferentialSweepTest(unittest.TestCase):
    def test_every_script_has_its_outcome(self):
        assert_all_pass(self, [generate(FIRST_SEED + k) for k in range(300)])

    def test_every_sharded_script_has_its_outcome(self):
        assert_all_pass(self, [generate(SHARDED_SEEDS + FIRST_SEED + k) for k in range(100)])
