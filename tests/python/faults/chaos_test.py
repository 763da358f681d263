"""Tests that after the faults of chaos.py all machines train together and save one model."""

from faults.chaos import FAULTS, ChaosTest


class Chaos(ChaosTest):
    def test_all_machines_save_one_model(self):
        self.train(seed=1, faults=FAULTS, steps_min=1500)
