"""Four machines train one model while trainers and daemons are killed, twice all at once."""

import multiprocessing
import os
import pathlib
import random
import shutil
import socket
import tempfile
import time
import unittest

try:
    import torch
    import torch._dynamo  # takes seconds, so do it once before the forks
except ImportError:
    raise SystemExit(77) from None  # left out

from meshes import Daemon

import chaos_trainer

MACHINES = 4
SEEDS = [int(seed) for seed in os.environ.get("WEIGHTMESH_CHAOS_SEED", "1 2").split()]
SECONDS_MAX = 200
FORK = multiprocessing.get_context("fork")
torch.set_num_threads(1)


def free_address():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


class Machine:
    def __init__(self, folder, address, seeds):
        self.folder = folder
        self.checkpoint = folder / "disk/last.pt"
        self.step = FORK.RawValue("q")
        self.trainer = None
        folder.mkdir()
        self.daemon = Daemon(folder, "--http=none", *(f"--seed={seed}" for seed in seeds))
        self.daemon._command[1] = f"--listen={address}"
        self.has_daemon = False

    def start(self, seed):
        """Starts what does not run."""
        if not self.has_daemon:
            self.daemon.start()
            self.has_daemon = True
        if self.trainer is None:
            options = {"socket_path": self.daemon.socket, "replica_name": self.folder.name}
            options.update(run_id="letters", replicas_min=MACHINES)
            arguments = self.checkpoint, seed, lambda step: setattr(self.step, "value", step)
            self.trainer = FORK.Process(target=chaos_trainer.train, args=arguments, kwargs=options)
            self.trainer.start()

    def kill_trainer(self):
        if self.trainer is not None:
            self.trainer.kill()
            self.trainer.join()
            self.trainer, self.step.value = None, 0

    def kill_daemon(self):
        if self.has_daemon:
            self.daemon.kill()
            self.has_daemon = False

    def replace(self):
        """It comes back with an empty disk."""
        self.kill_trainer()
        self.kill_daemon()
        for part in ("disk", "state"):
            shutil.rmtree(self.folder / part, ignore_errors=True)


class Chaos(unittest.TestCase):
    def wait_for_step(self, machines, step):
        """Until all trainers are there."""
        end = time.monotonic() + SECONDS_MAX
        while min(machine.step.value for machine in machines) < step:
            self.assertLess(time.monotonic(), end, [machine.step.value for machine in machines])
            self.assertEqual({m.trainer.exitcode for m in machines} - {None, 0}, set())
            time.sleep(0.01)

    def train(self, seed, events):
        """Returns the accuracy of each machine's last checkpoint."""
        folder = tempfile.TemporaryDirectory(prefix="weightmesh-")
        self.addCleanup(folder.cleanup)
        addresses = [free_address() for _ in range(MACHINES)]
        machines = [
            Machine(pathlib.Path(folder.name, f"m{k}"), address, addresses)
            for k, address in enumerate(addresses)
        ]
        chance = random.Random(seed)
        try:
            for k, event in enumerate([None, *chance.sample(events, len(events))]):
                if event is not None:
                    self.wait_for_step(machines, 300 + 200 * (k - 1) + chance.randrange(100))
                    event(chance.sample(machines, MACHINES))
                for machine in chance.sample(machines, MACHINES):
                    machine.start(chance.getrandbits(31))
            self.wait_for_step(machines, chaos_trainer.STEPS - 1)
            for machine in machines:
                machine.trainer.join(SECONDS_MAX)
                self.assertEqual(machine.trainer.exitcode, 0)
        finally:
            for machine in machines:
                machine.kill_trainer()
                machine.kill_daemon()
        saved = [torch.load(machine.checkpoint) for machine in machines]
        self.assertEqual([each["step"] for each in saved], [chaos_trainer.STEPS] * MACHINES)
        for each in saved[1:]:  # all were in the last consensus
            torch.testing.assert_close(each["model"], saved[0]["model"], atol=5e-3, rtol=0)
        return [chaos_trainer.accuracy(each) for each in saved]

    def test_the_saved_model_is_as_good_as_that_of_a_quiet_run(self):
        def one_trainer(machines):
            machines[0].kill_trainer()

        def one_daemon(machines):
            machines[0].kill_daemon()

        def one_machine(machines):
            machines[0].replace()

        def all_daemons_and_all_trainers_but_one(machines):
            for machine in machines[1:]:
                machine.replace()
            machines[0].kill_daemon()

        def everything(machines):
            for machine in machines:
                machine.kill_trainer()
                machine.kill_daemon()
            for machine in machines[:2]:
                machine.replace()

        quiet = min(self.train(0, []))
        self.assertGreater(quiet, 90)
        events = [one_trainer, one_daemon, one_machine, all_daemons_and_all_trainers_but_one]
        for seed in SEEDS:
            with self.subTest(seed=seed):
                found = self.train(seed, [*events, everything, everything])
                print(f"seed {seed}: {found}; quiet: {quiet:.2f}")
                self.assertGreater(min(found), quiet - 1)


if __name__ == "__main__":
    unittest.main()
