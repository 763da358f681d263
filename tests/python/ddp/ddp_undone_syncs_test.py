"""Which scripts `--ddp` takes for ones that overwrite every sync. The syncs are simulated."""

import unittest

import meshes  # noqa: F401
import torch
from weightmesh.ddp.undone_syncs import UndoneSyncs
from weightmesh.ddp.weight_sample import WeightSampler

STEPS = 700


class Machine:
    """Minimizes the distance to noisy targets. `update` is the script's code for one step."""

    def __init__(self, update, start, target, noise):
        self.update, self.target, self.noise = update, target, noise
        self.weights, self.copy = start.clone(), start.clone()
        self.sampler = WeightSampler(list(self.weights))
        self.evidence, self.was_suspected = UndoneSyncs(), False

    def step(self, step, synced, may_have_undone):
        before = self.sampler.take()
        if synced is not None:
            self.weights.copy_(synced)
        self.evidence.on_sync(before, self.sampler.take(), may_have_undone)
        self.was_suspected |= self.evidence.is_suspected
        target = self.target + self.noise * torch.randn_like(self.target)
        self.update(self, self.weights - target, step)


def train(update, interval, spread, noise=1.0, dtype=torch.float32, may_have_undone=True):
    """Returns two machines, as soon as one is certain. `spread` lies between their targets."""
    torch.manual_seed(0)
    start = torch.randn(8, 32)
    targets = torch.randn(8, 32) + spread * torch.randn(2, 8, 32)
    machines = [Machine(update, start.to(dtype), target, noise) for target in targets]
    for step in range(STEPS):
        is_due = step % interval == 0 and step > 2
        mean = sum(each.weights for each in machines) / 2 if is_due else None
        for each in machines:
            each.step(step, mean, may_have_undone)
        if any(each.evidence.is_certain for each in machines):
            break
    return machines


def overwrites(machine, gradient, step):
    machine.copy = machine.copy.float() - 0.01 * gradient
    machine.weights.copy_(machine.copy)


def descends(machine, gradient, step, rate=0.01):
    machine.weights -= rate * gradient


def clamps(machine, gradient, step):
    descends(machine, gradient, step, rate=0.2)
    machine.weights.clamp_(-0.1, 0.1)


def prunes(machine, gradient, step):
    descends(machine, gradient, step)
    machine.weights *= machine.target > 1


def looks_ahead(machine, gradient, step):
    descends(machine, gradient, step)
    if step % 5 == 0:
        machine.weights.copy_(machine.copy.lerp_(machine.weights, 0.5))


def skips_some_steps(machine, gradient, step):
    """Rolls every eighth step back, with its sync."""
    descends(machine, gradient, step)
    if step % 8 == 0:
        machine.weights.copy_(machine.copy)
    machine.copy = machine.weights.clone()


class Evidence(unittest.TestCase):
    def test_copies_are_found_and_no_machine_is_left_without_a_suspicion(self):
        for dtype in torch.float32, torch.bfloat16:
            for interval in 2, 5, 20:
                with self.subTest(dtype=dtype, interval=interval):
                    machines = train(overwrites, interval, spread=2, dtype=dtype)
                    self.assertTrue(any(each.evidence.is_certain for each in machines))
                    self.assertTrue(all(each.evidence.is_suspected for each in machines))

    def test_other_edits_are_never_suspected(self):
        for update in descends, clamps, prunes, looks_ahead, skips_some_steps:
            for interval, spread, noise in (1, 2, 0), (2, 2, 0), (2, 0, 1), (5, 2, 1), (20, 2, 0):
                if update is skips_some_steps and interval == 20:
                    continue  # half of its syncs would really be undone
                with self.subTest(update.__name__, interval=interval, spread=spread):
                    machines = train(update, interval, spread, noise)
                    self.assertFalse(any(each.was_suspected for each in machines))

    def test_a_step_that_reaches_the_machines_own_optimum_is_no_overwrite(self):
        def converges(machine, gradient, step):
            machine.weights.copy_(machine.target)

        def nearly_converges(machine, gradient, step):
            descends(machine, gradient, step, rate=0.9)

        machines = train(converges, interval=5, spread=2, noise=0)
        machines += train(nearly_converges, interval=5, spread=2, noise=0, may_have_undone=False)
        self.assertFalse(any(each.was_suspected for each in machines))


if __name__ == "__main__":
    unittest.main()
