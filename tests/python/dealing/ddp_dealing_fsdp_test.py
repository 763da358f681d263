"""Tests that the present machines do all the work of transformers with FSDP2.

It needs four GPUs, or tests/gpu_double/with_pytorch.sh BUILD --nccl.
"""

import os
import unittest

from dealing.fleets import HERE, FleetTest, Script
from weightmesh.launcher.host import gpus


@unittest.skipIf(
    len(gpus.visible(os.environ)) < 4, "the reference needs a GPU for each of four ranks"
)
class Sharded(FleetTest):
    file = HERE / "dealt_language_model.py"
    preloaded = "gpus", "transformers.trainer"

    def variables(self, machine):
        paths = f"{self.environment()['PYTHONPATH']}:{HERE.parent}"
        return {**super().variables(machine), "ACCELERATE_USE_CPU": "false", "PYTHONPATH": paths}

    def test_the_other_machine_takes_over_and_all_restart_for_a_new_one(self):
        self.start_job(Script(passes=1, rows=640), 2, [2, 2])
        self.run_until(15)
        self.lose(1)
        self.run_until(30)
        self.gain(2)
        self.finish()
        self.assert_as_without_failures(4, repeated_steps=10)

    def test_the_other_machine_resumes_without_rank_0(self):
        self.start_job(Script(passes=1, rows=640), 2, [2, 2])
        self.run_until(40)
        self.lose(0)
        self.finish()
        self.assert_as_without_failures(4, repeated_steps=25)


if __name__ == "__main__":
    unittest.main()
