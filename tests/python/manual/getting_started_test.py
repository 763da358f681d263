"""Follows deploy/docs/getting-started.md: three daemons, a C++ trainer, gRPC, a Python trainer.

The test takes the page's code blocks in order. It runs each command on the machine (a set of
namespaces) that the block names, and checks that the output which the page shows appears.
`complete` runs the next block, and `assert_shown` and `await_shown` compare the next output.
"""

import array
import json
import re
import unittest

from launcher.launches import eventually, read_text
from machine import needs
from manual import grpc_clients_test
from manual.pages import Page
from manual.tutorials import TutorialTest

import torch

# The exit code of a trainer that an operator has stopped.
STOPPED = 80
WEIGHTS = 4096


def setUpModule():
    grpc_clients_test.setUpModule()


@needs("networks", "program:g++")
class GettingStarted(TutorialTest):
    def test_its_commands_lead_to_common_models(self):
        self.open_page("deploy/docs/getting-started.md", grpc_clients_test.CLIENTS / "grpcurl/bin")
        # Skipped: the tests' build stands in for it.
        self.assertIn("cmake --build build/release", self.page.take("sh"))
        self.complete()
        self.assert_shown(self.complete())  # the certificates

        self.start_daemons()
        self.link_trainer()
        line = self.page.take("sh")
        trainers = self.begin(line)
        self.await_shown(trainers[0].output)
        self.read_tables()
        self.read_over_grpc()
        self.assert_shown(self.complete())
        self.check_resume(line, trainers, self.check_stop(trainers))
        self.train_in_python()

        self.complete()
        for machine in self.machines.values():
            self.assertIn(" stopped", read_text(machine.folder / "daemon.log"))
        self.assertEqual(self.page.left, [])

    def ask(self, command):
        return self.complete(f"# on node-a, in a second terminal\n{command}")

    def start_daemons(self):
        for machine in self.machines.values():
            self.complete()
            self.await_daemon(machine.folder / "daemon.log")
        line = self.page.take("sh")
        self.await_shown(lambda: self.complete(line))

    def await_daemon(self, log):
        ends = "shows the mesh|weightmeshd: "
        start = eventually(lambda: re.search(ends, read_text(log)), lambda: read_text(log))
        self.assertEqual(start[0], "shows the mesh", read_text(log))

    def link_trainer(self):
        """Compiles only once, because the machines share their cores."""
        first, *others = (machine.folder for machine in self.machines.values())
        (first / "trainer.cc").write_text(self.page.take("cpp"), encoding="utf-8")
        line = self.page.take("sh").replace("all machines", "node-a")
        self.assertEqual(self.complete(line.replace("g++", "g++ -Wall -Wextra")), "")
        for folder in others:
            (folder / "trainer").symlink_to(first / "trainer")

    def read_tables(self):
        def has_trained():
            stats = json.loads(self.ask("weightmeshctl --output json stats"))
            (own,), means = stats["replicas"], stats["run_scalars"]
            return int(own["step"]) >= 100 and [each["replicas"] for each in means] == [3]

        eventually(has_trained, lambda: self.ask("weightmeshctl stats"))
        self.assert_shown(self.complete())
        self.assert_shown(self.complete())

    def read_over_grpc(self):
        self.assert_shown(output := self.complete())
        topology = json.loads(output)
        self.assertEqual([node["reachable"] for node in topology["nodes"]], [True] * 3)
        self.assertEqual([replica["run_id"] for replica in topology["replicas"]], ["first"] * 3)
        self.assert_shown(output := self.complete())
        (own,) = json.loads(output)["replicas"]
        self.assertGreater(int(own["bytes_received"]), 4 * WEIGHTS)

    def check_stop(self, trainers):
        """Returns the step of the checkpoints."""
        for trainer in trainers:
            self.assertNotRegex(trainer.finish(STOPPED), "no common model|same batches")
        files = [(m.folder / "trainer.checkpoint").read_bytes() for m in self.machines.values()]
        (weights,) = {file[-4 * WEIGHTS :] for file in files}
        (step,) = {array.array("Q", file[:8])[0] for file in files}
        # Each step moves the mean weight by about 1 / WEIGHTS of its distance from 1.
        expected = 1 - (1 - 1 / WEIGHTS) ** step
        mean = sum(array.array("f", weights)) / WEIGHTS
        self.assertAlmostEqual(mean, expected, delta=expected / 2)
        return step

    def check_resume(self, line, trainers, step):
        self.begin(line)
        for trainer in trainers:
            trainer.says(f"training from step {step}\n")

        def can_be_stopped():
            replicas = json.loads(self.ask("weightmeshctl --output json topology"))["replicas"]
            live = [each for each in replicas if int(each["info"]["step"]) > step + 1]
            return sum(each.get("trainer", {}).get("is_steerable", 0) for each in live) == 3

        eventually(can_be_stopped, lambda: self.ask("weightmeshctl topology"))
        self.ask("weightmeshctl stop")
        self.assertGreater(self.check_stop(trainers), step)

    def train_in_python(self):
        folders = [self.machines[name].folder for name in ("node-b", "node-c")]
        for folder in folders:
            (folder / "train.py").write_text(Page("README.md").first("python"), encoding="utf-8")
        self.assert_shown(output := self.complete())
        first, second = re.findall(r"accuracy ([\d.]+)%", output)
        self.assertEqual(first, second)
        self.assertGreater(float(first), 95)
        self.assertNotRegex(output, "same batches|replaced|alone|no consensus|Warning")
        models = [torch.load(folder / "model.pt") for folder in folders]
        torch.testing.assert_close(models[0]["model"], models[1]["model"], rtol=0, atol=0)
        self.assertTrue(models[0]["is_agreed"])


if __name__ == "__main__":
    unittest.main()
