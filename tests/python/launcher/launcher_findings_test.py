"""Tests that under --ddp `weightmesh status` and the final summary name the cause of a slowdown.

The causes are hung, slow and lost machines, and slow links.

Each machine is a network namespace with a real launcher. All run troubled_ddp_script.py, which
hangs, slows down or fails when the test creates a file. A *finding* is one such diagnosis.
"""

from __future__ import annotations

import functools
import json
import os
import re
import secrets
import sys
import unittest
from pathlib import Path

from daemons import BUILD, CHECKOUT, DaemonTest
from launcher.launches import Launch, eventually
from machine import needs

import weightmesh

sys.path.insert(0, str(CHECKOUT / "client/python/examples"))

from machines import Machines, address  # noqa: E402

SCRIPT = Path(__file__).resolve().with_name("troubled_ddp_script.py")


def named(machine: int, ranks: str = "") -> str:
    """Returns a pattern for the name by which a finding refers to a machine."""
    return re.escape(f"{address(machine)}:7473 ({ranks or f'rank {machine}'})")


@needs("networks")
class Findings(DaemonTest):
    def start(self, machine: int, *words: object) -> Launch:
        environment = {
            **{k: v for k, v in os.environ.items() if not k.startswith(("SLURM", "LOCAL_RANK"))},
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": str(Path(weightmesh.__file__).parents[1]),
            "TMPDIR": str(self.folder),
            "WEIGHTMESH_PROGRAMS": str(BUILD / "bin"),
            "WEIGHTMESH_TOKEN": self.token,
        }
        spawn = functools.partial(self.machines.start, machine)
        command = sys.executable, "-m", "weightmesh", *words
        return Launch(self.folder, command, spawn, env=environment, cwd=self.folder)

    def train(self, machines: int, *options: str, ranks: int = 1, **script: int) -> None:
        self.folder = self.new_folder()  # first, so that it outlasts the job that writes into it
        self.machines = self.enter_machines(Machines(machines, mbit=0, queue_ms=200))
        self.token = secrets.token_hex(32)
        common = "--ddp", *options, f"--nproc-per-node={ranks}", SCRIPT, json.dumps(script)
        roles = [f"--nnodes={machines}", *[f"--join={address(0)}"] * (machines - 1)]
        self.launches = [
            self.start(k, "run", role, f"--node-rank={k}", *common) for k, role in enumerate(roles)
        ]
        self.launches[0].says("step 10")

    def status(self, machine: int = 0) -> str:
        asked = self.start(machine, "status")
        self.assertEqual(asked.wait(), 0, asked)
        return asked.output()

    def await_status(self, pattern: str, machine: int = 0, polls: int = 2) -> str:
        """Polls the status until it matches `polls` times in a row. A poll takes a second."""
        seen: list[str] = []

        def holds() -> bool:
            seen.append(self.status(machine))
            return len(seen) >= polls and all(re.search(pattern, each) for each in seen[-polls:])

        eventually(holds, lambda: f"{pattern}\n{''.join(seen[-3:])}{self.launches[machine]}")
        return seen[-1]

    def summary(self, machine: int = 0) -> str:
        (self.folder / "end").touch()
        launch = self.launches[machine]
        self.assertEqual(launch.wait(), 0, launch)
        return "\n".join(re.findall("summary: (.*)", launch.errors()))

    def test_a_healthy_job_has_no_stalled_or_lost_machine(self) -> None:
        self.train(3, evaluates_every=10)
        texts = [self.status(k) for k in range(3)] + [self.summary(k) for k in range(3)]
        self.assertIn("trained by", texts[-1])
        self.assertNotRegex("\n".join(texts), "stalled|lost|link of")

    def test_the_first_machine_hangs_in_a_script_without_collectives(self) -> None:
        self.train(3, reduces_every=0)
        (self.folder / "hang.0").touch()
        for machine in range(3):
            status = self.await_status(f"  limited by a stalled.* {named(0)}.*others wait", machine)
            self.assertEqual(status.count("stalled"), 1, status)

    def test_one_rank_of_a_machine_is_slow_and_then_hangs(self) -> None:
        self.train(2, ranks=2)
        second = named(1, "ranks 2 to 3")
        (self.folder / "slow.3").touch()
        self.await_status(f"  limited by a slow trainer on {second}.*others wait")
        (self.folder / "slow.3").rename(self.folder / "hang.3")
        for machine in range(2):
            self.await_status(f"  limited by a stalled trainer on {second}", machine)
        (self.folder / "hang.3").unlink()
        self.assertRegex(self.summary(), f"stalled trainer on {second}")

    def test_all_wait_for_one_link_in_evaluations(self) -> None:
        self.train(3, width=200, reduces_every=10, evaluates_every=10)
        self.machines.set_rates(2, receive_mbit=0.2, send_mbit=0.2)
        finding = f"limited by the link of {named(2)}: all machines wait for it"
        self.await_status(finding, polls=16)
        self.await_status(finding, machine=2)
        self.assertRegex(self.summary(), finding)

    def test_a_slow_link_a_slow_machine_and_two_losses_in_one_job(self) -> None:
        self.train(4, "--keep-going", reduced_floats=10_000)
        link = f"limited by the link of {named(2)}: all machines wait for it"
        slow = f"limited by a slow trainer on {named(1)}"
        dead, failed = f"lost {named(3)} after step", f"lost {named(2)} after step .* failed"
        self.machines.set_rates(2, receive_mbit=1, send_mbit=1)
        self.await_status(link, polls=16)
        self.machines.set_rates(2, receive_mbit=1000, send_mbit=1000)
        self.machines.kill(3)
        (self.folder / "slow.1").touch()
        self.await_status(slow, polls=16)
        (self.folder / "slow.1").rename(self.folder / "fail.2")
        self.await_status(f"(?s){dead}.*{failed}")
        summary = self.summary()
        for finding in link, slow, dead, failed:
            self.assertRegex(summary, finding)
        self.assertNotIn("limited only", summary)


if __name__ == "__main__":
    unittest.main()
