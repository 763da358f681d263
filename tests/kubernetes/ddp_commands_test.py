"""The pods of a Job, a JobSet and a TrainJob give their script the world that torchrun would.

The script here does without PyTorch, so that these tests are quick.
"""

from __future__ import annotations

import json
import unittest

from ddp_pods import DdpPods, Launch

SCRIPT = """
import json, os, signal
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
names = "RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "TORCHELASTIC_MAX_RESTARTS", "TORCHELASTIC_RUN_ID"
print(json.dumps([os.environ[name] for name in names]) + "\\n", end="", flush=True)
while True:
    signal.pause()
"""


class Commands(DdpPods):
    def start_job(self, *examples: str) -> tuple[list[Launch], str]:
        """Checks what both pods see. Returns them, and the name of their run."""
        pods = self.read(*examples)
        self.script = SCRIPT
        launches = [self.start(pod) for pod in pods]
        for launch in launches:
            self.await_output(launch, "\n")
        first, second = (json.loads(launch.output().splitlines()[0]) for launch in launches)
        run = first[-1]
        self.assertEqual([first, second], [[rank, "2", "1", "3", run] for rank in "01"])
        return launches, run

    def test_a_job_that_is_created_again_is_a_new_run(self) -> None:
        runs = {self.start_job("job")[1] for _ in range(2)}
        self.assertEqual(len(runs), 2)

    def test_a_job_set(self) -> None:
        self.assertRegex(self.start_job("jobset")[1], "^ddp-jobset-node-0-")

    def test_a_train_job(self) -> None:
        self.assertRegex(self.start_job("runtime", "trainjob")[1], "^ddp-trainjob-node-0-")

    def test_an_evicted_pod_fails_although_its_script_exits_with_0(self) -> None:
        """Kubernetes replaces only a pod that has failed."""
        (first, _), _ = self.start_job("job")
        first.process.terminate()
        self.assertEqual(first.wait(), 143, first)


if __name__ == "__main__":
    unittest.main()
