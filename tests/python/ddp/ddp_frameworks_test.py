"""Tests unchanged transformers and Lightning scripts under `weightmesh run --ddp`.

A machine that was killed must rejoin the running job, and a stopped job must resume without losing
or repeating a step. The launchers, daemons and scripts are real processes on this host. The scripts
train slowly until the test creates the file `hurry`. A script records what it sees as *notes*,
lines of JSON that the test reads.
"""

import re
import unittest

from ddp.ddp_jobs import FRAMEWORKS
from ddp.framework_jobs import EPOCH_STEPS, STEPS, FrameworkTest
from launcher.jobs import JOB_IS_OVER


class Frameworks(FrameworkTest):
    def test_rank_0_of_lightning_comes_back(self):
        samples = sum(self.comes_back("lightning", lost=0)[-EPOCH_STEPS:], [])
        self.assertEqual(sorted(samples), list(range(len(samples))))

    def stops_and_resumes(self, framework):
        launch = self.ddp("--local=2", FRAMEWORKS, framework)
        self.await_note(launch, 0, "step", 3)
        self.stop(launch)
        self.assert_ends(launch, JOB_IS_OVER)
        (self.folder / "hurry").touch()
        path = re.search(r"stops after step \d+\. Its checkpoint is (\S+)", launch.errors())[1]
        self.assert_ends(self.ddp("--local=2", FRAMEWORKS, framework, path), 0)
        self.assert_has_learned()
        self.assertEqual([each[0] for each in self.notes(1, "step")], list(range(STEPS)))

    def test_transformers_stops_and_resumes(self):
        self.stops_and_resumes("transformers")
        # In each step, rank 0 counts 1 floating-point operation, and rank 1 counts 10.
        self.assertEqual(self.assert_equal_on([0, 1], "operations"), [11 * STEPS])

    def test_lightning_stops_and_resumes(self):
        self.stops_and_resumes("lightning")

    def test_the_callbacks_say_that_each_replica_makes_all_epochs(self):
        for framework in "transformers", "lightning":
            words = "--local=2", FRAMEWORKS, framework
            launch = self.launch(*words, cwd=self.folder, NOTES=str(self.folder))
            launch.says("all epochs, so these 2 make 16 passes over the data in place of 8")
            launch.kill()


if __name__ == "__main__":
    unittest.main()
