"""FleetTest: runs a Trainer on machines that come and go, and compares with plain ranks.

Each machine is a real launcher with a disk of its own, and gets a new number. The reference is the
same script on ranks that have torchrun's variables, use gloo, and lose nobody.
"""

import collections
import contextlib
import json
import os
import pathlib
import shutil
import socket
import subprocess
from typing import NamedTuple

from launcher.launches import eventually, read_text
from lifecycle.trainer_jobs import TrainerJobTest

HERE = pathlib.Path(__file__).resolve().parent
UNSYNCED_STEPS = 1  # what a machine has read in its last so many steps is certainly lost with it


class Script(NamedTuple):
    """The settings of the scripts in this folder."""

    framework: str = "transformers"
    rows: int = 1000
    epochs: int = 2
    batch: int = 4
    passes: int = 2
    workers: int = 0
    evaluation_steps: int = 25  # Lightning evaluates after each epoch
    seconds: tuple = (0.01,)  # of a pass, by machine
    keeps_best: bool = False
    logs_each_step: bool = False
    is_sharded: bool = False
    has_own_data: bool = False
    gathers_in_passes: bool = False


def read_notes(folder, event, process="*"):
    paths = sorted(folder.glob(f"{process}.notes"))
    lines = [json.loads(line) for path in paths for line in read_text(path).split("\n")[:-1]]
    return [value for name, value in lines if name == event]


class FleetTest(TrainerJobTest):
    preloaded = "transformers.trainer", "lightning.pytorch"
    file = HERE / "dealt_trainers.py"

    def start_job(self, script, nnodes, sizes, *options):
        """`sizes` has the ranks of each machine that is there at first."""
        self.script, self.options, self.fleet, self.lost = script, options, {}, []
        self.add(sizes[0], f"--nnodes={nnodes}")
        for size in sizes[1:]:
            self.add(size)

    def add(self, size=1, role=None):
        """Starts a machine, and returns its number."""
        k = len(self.fleet) + len(self.lost)
        role = role or f"--join=127.0.0.{min(self.fleet) + 1}:{self.port}"
        place = f"--address=127.0.0.{k + 1}", f"--port={self.port}", f"--nproc-per-node={size}"
        self.fleet[k] = self.ddp(
            *(f"--token-file={self.token_file}", role, *place, *self.options),
            *(*self.python, self.file),
            cwd=self.disk(k),
            HOME=str(self.disk(k)),
            WEIGHTMESH_RUN_ID=self.folder.name,
            **self.variables(k),
        )
        return k

    def variables(self, machine):
        return {
            "SCRIPT": json.dumps(self.script._asdict()),
            "MACHINE": str(machine),
            "ACCELERATE_USE_CPU": "true",
        }

    def found(self, event, machine="*"):
        return read_notes(self.folder, event, f"{machine}.*")

    def logs(self):
        return "\n".join(f"machine {k}: {launch}" for k, launch in self.fleet.items())

    def await_true(self, find):
        def find_while_all_run():
            have_ended = any(each.process.poll() is not None for each in self.fleet.values())
            is_found = find()
            self.assertTrue(is_found or not have_ended, self.logs())
            return is_found

        eventually(find_while_all_run, self.logs)

    def run_until(self, step):
        """Lets the job train until some machine has come to that step, and holds it there."""
        (self.folder / "hold").write_text(str(step))
        self.await_true(lambda: any(each[0] >= step - 1 for each in self.found("read")))

    def machine_with_rank_0(self):
        return next(k for k in self.fleet if self.found("ready", k)[:1] and self.rank_of(k) == 0)

    def rank_of(self, k):
        return read_notes(self.folder, "ready", f"{k}.0")[-1][0]

    def lose(self, k, has_notice=True):
        """Ends a machine and its disk. Without notice, its daemon dies with its script."""
        launch = self.fleet.pop(k)
        self.lost.append(k)
        if has_notice:
            launch.process.terminate()
            with self.crawling():  # Lightning ends its step, and takes part in an average
                launch.wait()
        launch.kill()
        shutil.rmtree(self.disk(k), ignore_errors=True)

    def gain(self, size=1):
        k = self.add(size)
        with self.crawling():
            self.await_true(lambda: self.found("read", k))

    @contextlib.contextmanager
    def crawling(self):
        """Lets the job go on ever more slowly, so that it does not end first. Then it holds."""
        (self.folder / "crawl").write_text(str(self.step()))
        (self.folder / "hold").unlink(missing_ok=True)
        yield
        (self.folder / "hold").write_text(str(self.step() + 1))
        (self.folder / "crawl").unlink()

    def step(self):
        return max(step for step, _, _ in self.found("read"))

    def finish(self):
        (self.folder / "hold").unlink(missing_ok=True)
        for launch in self.fleet.values():
            self.assertEqual(launch.wait(), 0, self.logs())

    def run_reference(self, world_size):
        """Returns the folder with its notes."""
        (folder := self.folder / "reference").mkdir()
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = str(free.getsockname()[1])
        script = json.dumps(self.script._replace(seconds=(0,))._asdict())
        common = {**os.environ, **self.variables(0), "NOTES": str(folder), "SCRIPT": script}
        common.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=port, GLOO_SOCKET_IFNAME="lo")
        common.update(dict.fromkeys(["WORLD_SIZE", "LOCAL_WORLD_SIZE"], str(world_size)))
        common.update(GROUP_WORLD_SIZE="1", GROUP_RANK="0", TORCHELASTIC_RUN_ID="reference")
        with open(folder / "log", "w") as log:
            ranks = [
                subprocess.Popen(
                    [*self.python, self.file],
                    env={**common, "RANK": str(k), "LOCAL_RANK": str(k)},
                    cwd=folder,
                    stdout=log,
                    stderr=log,
                )
                for k in range(world_size)
            ]
            self.assertEqual([x.wait() for x in ranks], [0] * world_size, read_text(folder / "log"))
        return folder

    def trained_batches(self):
        """How often each batch was read, without those that a lost machine cannot have synced."""
        reads = [each for k in self.fleet for each in self.found("read", k)]
        for k in self.lost:
            own = self.found("read", k)
            last = max((step for step, _, _ in own), default=0)
            reads += [each for each in own if each[0] <= last - UNSYNCED_STEPS]
        return collections.Counter(tuple(rows) for _, rows, _ in reads)

    def assert_as_without_failures(self, world_size, repeated_steps=0):
        """`repeated_steps` bounds the batches that are read twice, in steps of the whole world."""
        reference = self.run_reference(world_size)
        expected = read_notes(reference, "read")
        wanted = collections.Counter(tuple(rows) for _, rows, _ in expected)
        trained = self.trained_batches()
        self.assertEqual(wanted - trained, {}, self.logs())
        self.assertEqual(trained.keys(), wanted.keys(), "each batch is one of the script's")
        most = repeated_steps * self.script.passes * world_size
        self.assertLessEqual((trained - wanted).total(), most, self.logs())
        rates = lambda reads: {(step, round(rate, 9)) for step, _, rate in reads}  # noqa: E731
        self.assertEqual(rates(self.found("read")), rates(expected), self.logs())

        evaluations, theirs = self.found("evaluation"), read_notes(reference, "evaluation")
        self.assertEqual({each[0] for each in evaluations}, {each[0] for each in theirs})
        for step, reported, true in evaluations:
            self.assertAlmostEqual(reported, true, places=4, msg=f"step {step}: {self.logs()}")
        for summed in self.found("summed"):
            self.assertAlmostEqual(min(abs(summed - x[2]) for x in evaluations), 0, places=4)
        self.assertLess(max(evaluations)[2], 1.5 * max(theirs)[2] + 0.05)
        self.assertEqual(sum(self.found("wrong")), 0)
        self.assertIn(0, self.found("done"))
        self.assertTrue(os.listdir(self.disk(self.machine_with_rank_0()) / "final"))
