"""Which scripts `--ddp` takes for ones that overwrite every sync. The syncs are simulated."""

import itertools
import unittest

import meshes  # noqa: F401
import torch
from weightmesh._model.undone_syncs import UndoneSyncs, keep_machines_apart
from weightmesh.ddp.averaging.weight_sample import WeightSampler

STEPS = 700


class Machine:
    """Minimizes the distance to noisy targets. `update` is the script's code for one step."""

    def __init__(self, update, start, target, noise):
        self.update, self.target, self.noise = update, target, noise
        self.weights, self.copy = start.clone(), start.clone()
        self.sampler = WeightSampler(list(self.weights))
        self.evidence = UndoneSyncs(trusts_exact_returns=True)
        self.was_suspected = self.is_refused = False

    def step(self, step, synced, may_have_undone):
        before = self.sampler.take()
        if synced is not None:
            self.weights.copy_(synced)
        if may_have_undone:
            self.evidence.on_step(before)
        self.evidence.on_sync(before, self.sampler.take())
        target = self.target + self.noise * torch.randn_like(self.target)
        self.update(self, self.weights - target, step)


def train(update, interval, spread, noise=1.0, dtype=torch.float32, may_have_undone=True, error=0):
    """Returns two machines, as soon as they are refused. `spread` lies between their targets."""
    torch.manual_seed(0)
    start = torch.randn(8, 32)
    targets = torch.randn(8, 32) + spread * torch.randn(2, 8, 32)
    machines = [Machine(update, start.to(dtype), target, noise) for target in targets]
    for step in range(STEPS):
        is_due = step % interval == 0 and step > 2
        mean = sum(each.weights for each in machines) / 2 + error if is_due else None
        for each in machines:
            each.step(step, mean, may_have_undone)
        # A vote may come at any step, as for an evaluation.
        is_certain = keep_machines_apart(each.evidence.report() for each in machines)
        for each in machines:
            each.was_suspected |= is_certain
            each.is_refused = each.evidence.wants_vote() and is_certain
        if any(each.is_refused for each in machines):
            break
    return machines


def overwrites(machine, gradient, step):
    machine.copy = machine.copy.float() - 0.01 * gradient
    machine.weights.copy_(machine.copy)


def overwrites_one_tensor(machine, gradient, step):
    descends(machine, gradient, step)
    machine.weights[3] = machine.copy[3].sub_(0.01 * gradient[3])


def overwrites_a_table(machine, gradient, step):
    """Each machine has other rows, which soon converge."""
    is_own = machine.target[3] > 0
    machine.weights[3] = machine.copy[3].sub_(0.1 * is_own * (machine.copy - machine.target)[3])


def restores_frozen_rows(machine, gradient, step):
    """As in textual inversion."""
    descends(machine, gradient, step)
    machine.weights[:, 4:] = machine.copy[:, 4:]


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
    def test_copies_of_all_weights_or_of_one_tensor_are_found(self):
        for update in overwrites, overwrites_one_tensor, overwrites_a_table:
            for dtype, interval in itertools.product((torch.float32, torch.bfloat16), (2, 5, 20)):
                with self.subTest(update.__name__, dtype=dtype, interval=interval):
                    machines = train(update, interval, spread=2, dtype=dtype)
                    self.assertTrue(any(each.is_refused for each in machines))

    def test_elements_that_all_machines_hold_at_one_value_cost_only_a_few_votes(self):
        machines = train(restores_frozen_rows, interval=2, spread=2, error=0.01)
        self.assertTrue(all(each.evidence.report() for each in machines))
        self.assertFalse(any(each.was_suspected or each.evidence.wants_vote() for each in machines))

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
