"""Compares `weightmesh run --ddp` with real DDP on a few generated scripts with every pattern.

A seeded generator (generator.py) builds torchrun scripts from *patterns*, habits such
as a moving average or a periodic save. Each script has an expected *outcome*: it matches DDP, is
refused, or stops after saving its model.
"""

import unittest

from ddp.differential.generator import covering_scripts
from ddp.differential.runner import FIRST_SEED, assert_all_pass


class DifferentialTest(unittest.TestCase):
    def test_every_pattern_has_its_outcome(self):
        assert_all_pass(self, covering_scripts(FIRST_SEED))
