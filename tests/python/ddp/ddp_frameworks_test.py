"""`weightmesh run --ddp` with transformers and Lightning, whose machines can come back."""

import re
import unittest

from ddp.ddp_jobs import FRAMEWORKS, DdpTest
from launcher.jobs import JOB_IS_OVER

STEPS, EPOCH_STEPS = 320, 40


class Frameworks(DdpTest):
    def assert_has_learned(self):
        ((_, step, loss),) = self.assert_equal_on([0, 1], "last")
        self.assertEqual(step, STEPS)
        self.assertLess(loss, 0.01)

    def comes_back(self, framework, lost):
        """Returns the samples of both ranks, by the steps since the return."""
        launches = [self.machine(k, FRAMEWORKS, framework, count=2) for k in range(2)]
        self.await_note(launches[lost], lost, "step", 3)
        launches[lost].kill()
        before = len(self.notes(lost, "step"))
        launches[lost] = self.machine(lost, FRAMEWORKS, framework, count=2)
        step = int(launches[lost].says(rf"as node rank {lost}, from step (\d+) on")[1])
        (self.folder / "hurry").touch()
        for launch in launches:
            self.assert_ends(launch, 0)
        self.assert_has_learned()
        own, others = self.notes(lost, "step")[before:], self.notes(1 - lost, "step")
        self.assertEqual([each[0] for each in others], list(range(STEPS)))
        self.assertEqual([each[:2] for each in own], [each[:2] for each in others[step:]])
        self.assertEqual(self.notes(lost, "name")[-1], self.notes(1 - lost, "name")[0])
        return [first[2] + second[2] for first, second in zip(own, others[step:])]

    def test_rank_0_of_transformers_comes_back(self):
        samples = self.comes_back("transformers", lost=0)
        for end in range(len(samples), 0, -EPOCH_STEPS):
            of_epoch = sum(samples[max(end - EPOCH_STEPS, 0) : end], [])
            self.assertEqual(len(set(of_epoch)), len(of_epoch))
        self.assertTrue((self.folder / f"disk0/out/checkpoint-{STEPS}/model.safetensors").exists())

    def test_rank_0_of_lightning_comes_back(self):
        samples = sum(self.comes_back("lightning", lost=0)[-EPOCH_STEPS:], [])
        self.assertEqual(sorted(samples), list(range(len(samples))))

    def stops_and_resumes(self, framework):
        launch = self.ddp("--local=2", FRAMEWORKS, framework)
        self.await_note(launch, 0, "step", 3)
        self.stop(launch)
        self.assert_ends(launch, JOB_IS_OVER)
        (self.folder / "hurry").touch()
        path = re.search(r"the job stops after step \d+: see (\S+)", launch.errors())[1]
        self.assert_ends(self.ddp("--local=2", FRAMEWORKS, framework, path), 0)
        self.assert_has_learned()
        self.assertEqual([each[0] for each in self.notes(1, "step")], list(range(STEPS)))

    def test_transformers_stops_and_resumes(self):
        self.stops_and_resumes("transformers")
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
