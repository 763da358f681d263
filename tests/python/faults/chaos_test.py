"""Tests that after the faults of chaos.py all machines train together and save one model.

Four machines, each a real daemon and trainer, train a small classifier. FAULTS kill one trainer,
one daemon, one machine, all but one trainer, and everything. `train` restarts what has died, and
makes the assertions.
"""

from faults.chaos import FAULTS, ChaosTest


class Chaos(ChaosTest):
    def test_all_machines_save_one_model(self):
        self.train(seed=1, faults=FAULTS, steps_min=1500)
