"""The shared harness of the chaos tests. Four machines train one model while processes are killed.

The faults hit one trainer, one daemon, one machine, all but one trainer, and everything at once.

A *machine* is a real daemon, a forked trainer and a folder as its disk. The faults come in a seeded
random order. After each, whatever is dead is started again, and all four must train together again.
At the end all must have saved the same model.
"""

import multiprocessing
import random
import shutil
import socket
import time

import torch
import torch._dynamo  # takes seconds, so do it once before the forks
from daemons import BUILD, PATIENT, DaemonTest

# isort: split
from faults import chaos_trainer

MACHINES = 4
SECONDS_MAX = 200
FORK = multiprocessing.get_context("fork")
torch.set_num_threads(1)


class Machine:
    def __init__(self, test, name, address, seeds):
        self.name = name
        self.folder = test.new_folder()
        self.checkpoint = self.folder / "disk/last.pt"
        self.step = FORK.RawValue("q")  # its last step together with all others
        self.trainer = None
        options = PATIENT, "--http=none", *(f"--seed={seed}" for seed in seeds)
        program = BUILD / "bin/weightmeshd"
        self.daemon = test.make_daemon(program, self.folder, *options, listen=address)
        self.has_daemon = False
        test.addCleanup(self.kill_trainer)

    def start(self, seed, stop_after_step):
        """Starts the daemon and the trainer, unless they already run."""

        def after_step(mesh, done):
            if mesh.replicas() == MACHINES and done.arrived:
                self.step.value = mesh.steps
            elif mesh.replicas() < 3:
                time.sleep(0.02)  # stands for a real step, beside which a restart is short
            if stop_after_step.value and mesh.steps > stop_after_step.value:
                mesh.request_stop()

        if not self.has_daemon:
            self.daemon.start()
            self.has_daemon = True
        if self.trainer is None:
            options = {"socket_path": self.daemon.socket, "replica_name": self.name}
            options.update(run_id="letters", replicas_min=MACHINES, round_deadline_ms=60_000)
            arguments = self.checkpoint, seed, after_step
            self.trainer = FORK.Process(target=chaos_trainer.train, args=arguments, kwargs=options)
            self.trainer.start()

    def kill_trainer(self):
        if self.trainer is not None:
            self.trainer.kill()
            self.trainer.join()
            self.trainer = None

    def kill_daemon(self):
        self.daemon.kill()
        self.has_daemon = False

    def replace(self):
        """Kills the machine and wipes its disk, as when a new machine takes its place."""
        self.kill_trainer()
        self.kill_daemon()
        for part in ("disk", "state"):
            shutil.rmtree(self.folder / part, ignore_errors=True)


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


FAULTS = [one_trainer, one_daemon, one_machine, all_daemons_and_all_trainers_but_one, everything]


class ChaosTest(DaemonTest):
    def reserve_address(self):
        """Reserves a port for a daemon, so that nobody else gets it while that daemon is dead."""
        kept = self.enterContext(socket.socket())
        kept.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        kept.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{kept.getsockname()[1]}"

    def wait_for_step(self, machines, step):
        """Waits until all trainers train together, at `step` or later."""
        end = time.monotonic() + SECONDS_MAX
        step = max(step, max(machine.step.value for machine in machines) + 10)
        while min(machine.step.value for machine in machines) < step:
            self.assertLess(time.monotonic(), end, [machine.step.value for machine in machines])
            self.assertEqual({machine.trainer.exitcode for machine in machines}, {None})
            time.sleep(0.01)

    def train(self, seed, faults, steps_min):
        """Trains through `faults` to at least `steps_min`. Returns the last checkpoints."""
        addresses = [self.reserve_address() for _ in range(MACHINES)]
        machines = [Machine(self, f"m{k}", own, addresses) for k, own in enumerate(addresses)]
        rng = random.Random(seed)
        stop_after_step = FORK.RawValue("q")  # 0 until all faults are over
        for k, fault in enumerate([None, *rng.sample(faults, len(faults))]):
            if fault is not None:
                fault(rng.sample(machines, MACHINES))
            for machine in rng.sample(machines, MACHINES):
                machine.start(rng.getrandbits(31), stop_after_step)
            self.wait_for_step(machines, 300 + 200 * k + rng.randrange(100))
        stop_after_step.value = steps_min - chaos_trainer.CHECKPOINT_STEPS
        for machine in machines:
            machine.trainer.join(SECONDS_MAX)
            self.assertEqual(machine.trainer.exitcode, 0)
        saved = [torch.load(machine.checkpoint) for machine in machines]
        self.assertGreaterEqual(saved[0]["step"], steps_min)
        for each in saved[1:]:  # the last save has averaged all of them
            self.assertEqual(each["step"], saved[0]["step"])
            torch.testing.assert_close(each["model"], saved[0]["model"], atol=5e-3, rtol=0)
        self.doCleanups()
        return saved
