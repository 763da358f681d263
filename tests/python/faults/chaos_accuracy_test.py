"""Tests that a model trained under the faults of chaos.py is as accurate as one without faults.

The result varies a little with the time that a restart takes.

Four machines train a small classifier while their trainers and daemons are killed and restarted.
The reference is the same training without faults.
"""

import os

from faults.chaos import FAULTS, ChaosTest, everything
from faults.chaos_trainer import STEPS, accuracy

SEEDS = [int(seed) for seed in os.environ.get("WEIGHTMESH_CHAOS_SEED", "1 2").split()]


class Accuracy(ChaosTest):
    def lowest_accuracy(self, seed, faults):
        saved = self.train(seed, faults, STEPS)
        self.assertEqual(saved[0]["step"], STEPS)
        return min(map(accuracy, saved))

    def test_the_saved_model_is_as_good_as_that_of_a_quiet_run(self):
        quiet = self.lowest_accuracy(0, [])
        self.assertGreater(quiet, 90)
        for seed in SEEDS:
            found = self.lowest_accuracy(seed, [*FAULTS, everything])
            print(f"seed {seed}: {found:.2f}; quiet: {quiet:.2f}")
            self.assertGreater(found, quiet - 1, f"seed {seed}")
