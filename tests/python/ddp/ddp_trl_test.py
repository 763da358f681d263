"""Tests that TRL's training log under `weightmesh run --ddp` counts the batches of all machines."""

import unittest

from ddp.ddp_jobs import PLAIN, DdpTest

METRICS = {
    "sft": ("num_tokens", "entropy", "mean_token_accuracy"),
    "dpo": ("num_tokens", "entropy", "mean_token_accuracy", "logps/chosen", "logps/rejected"),
    "reward": ("num_tokens", "min_reward", "mean_reward", "max_reward", "accuracy", "margin"),
}


class Trl(DdpTest):
    def test_two_machines_log_what_two_ranks_of_one_machine_do(self):
        for layout in "--nproc-per-node=2", "--local=2":
            launch = self.ddp(layout, PLAIN.with_name("trl_script.py"), ACCELERATE_USE_CPU="true")
            self.assert_ends(launch, 0)
        for trainer, names in METRICS.items():
            for rank in 0, 1:
                expected, found = self.notes(rank, trainer)
                for name in names:
                    with self.subTest(trainer=trainer, rank=rank, name=name):
                        for wanted, logged in zip(expected, found, strict=True):
                            self.assertAlmostEqual(logged[name], wanted[name], places=4)


if __name__ == "__main__":
    unittest.main()
