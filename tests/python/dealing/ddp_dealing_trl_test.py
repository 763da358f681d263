"""Tests that the present machines do all the work of TRL, which gathers metrics in each pass."""

import unittest

from dealing.fleets import HERE, FleetTest, Script


class Trl(FleetTest):
    file = HERE / "dealt_language_model.py"
    preloaded = "transformers.trainer", "trl.trainer.sft_trainer"

    def test_a_replacement_joins_and_then_rank_0_is_lost(self):
        self.start_job(Script("trl", epochs=3), 3, [1, 1, 1])
        self.run_until(15)
        self.lose(2)
        self.run_until(35)
        self.gain()
        self.assertEqual(len(self.found("ready", 0)), 1, "nobody has restarted")
        self.run_until(self.step() + 10)
        self.lose(0)
        self.finish()
        self.assert_as_without_failures(3, repeated_steps=20)


if __name__ == "__main__":
    unittest.main()
