"""Compares `weightmesh run --ddp` with real DDP on 400 generated scripts."""

import unittest

from ddp.differential.generator import SHARDED_SEEDS, generate
from ddp.differential.runner import FIRST_SEED, assert_all_pass


class DifferentialSweepTest(unittest.TestCase):
    def test_every_script_has_its_outcome(self):
        assert_all_pass(self, [generate(FIRST_SEED + k) for k in range(300)])

    def test_every_sharded_script_has_its_outcome(self):
        assert_all_pass(self, [generate(SHARDED_SEEDS + FIRST_SEED + k) for k in range(100)])
