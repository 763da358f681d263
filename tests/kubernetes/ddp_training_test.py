"""An unchanged torchrun script trains in the pods of a Job, a JobSet and a TrainJob."""

from __future__ import annotations

import unittest

from ddp_pods import DdpPods, Launch, eventually
from rings import end_only_after_a_restart, last_accuracy


class Training(DdpPods):
    def assert_trained_together(self, launches: list[Launch]) -> None:
        for rank, launch in enumerate(launches):
            self.assertEqual(launch.wait(), 0, launch)
            self.assertIn(f"rank {rank} of 2 begins", launch.output())
        (accuracy,) = {last_accuracy(launch.output()) for launch in launches}
        self.assertGreater(accuracy, 90)
        self.assertTrue((self.folders[0]["/checkpoints"] / "rings.pt").exists())

    def test_a_job_set(self) -> None:
        self.assert_trained_together([self.start(x, EPOCHS="3") for x in self.read("jobset")])

    def test_a_train_job(self) -> None:
        pods = self.read("runtime", "trainjob")
        self.assert_trained_together([self.start(pod, EPOCHS="3") for pod in pods])

    def test_a_job_whose_first_pod_is_evicted_with_the_checkpoint(self) -> None:
        pods = self.read("job")
        self.script = end_only_after_a_restart(self.script)
        first, second = map(self.start, pods)
        self.await_output(second, "epoch 2:")
        disk = self.folders[1]["/checkpoints"]
        eventually(lambda: list(disk.glob(".weightmesh-saves-*.backup")), second.__str__)
        first.process.terminate()
        self.assertEqual(first.wait(), 143, first)
        replacement = self.start(pods[0])
        self.assert_trained_together([replacement, second])
        self.assertRegex(replacement.output(), r"begins after epoch [1-9]")


if __name__ == "__main__":
    unittest.main()
