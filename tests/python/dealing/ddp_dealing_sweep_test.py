"""Runs generated Trainers that lose and gain machines at random steps, rank 0 among them.

WEIGHTMESH_DEALING_SEEDS names the seeds as FIRST:END, by default 0:24. Each is a test of its own.
"""

import os
import random
import unittest

from dealing.fleets import FleetTest, Script

STEPS_MIN = 90
# A machine joins within so many steps. A job that loses rank 0 needs fewer to restart.
JOIN_STEPS, RESTART_STEPS = 45, 15


def generate(draw):
    """Returns a script, and the ranks of each machine."""
    framework = draw.choice(["transformers", "lightning"])
    size = draw.choice([1, 1, 2])
    sizes = [size] * draw.choice([2, 3] if size == 2 else [2, 3, 3, 4])
    if framework == "transformers" and size == 1 and draw.random() < 0.2:
        sizes[draw.randrange(len(sizes))] = 2
    batch, passes, epochs = draw.choice([2, 4]), draw.choice([1, 2, 3]), draw.choice([1, 2, 5])
    step_rows = batch * passes * sum(sizes)
    script = Script(
        framework,
        rows=STEPS_MIN // epochs * step_rows + draw.randrange(step_rows),
        epochs=epochs,
        batch=batch,
        passes=passes,
        workers=draw.choice([0, 0, 0, 1]),
        evaluation_steps=draw.choice([20, 35]),
        seconds=draw.choice([(0.005,), (0.005,), (0.01, 0.03)]),
        keeps_best=draw.random() < 0.3,
        logs_each_step=draw.random() < 0.3,
    )
    return script, sizes


class Sweep(FleetTest):
    def check(self, seed):
        draw = random.Random(seed)
        script, sizes = generate(draw)
        self.start_job(script, draw.choice([len(sizes), f"1:{len(sizes)}"]), sizes)
        step, events = draw.randrange(2, 40), 0
        while step < STEPS_MIN - RESTART_STEPS and events < 4:
            self.run_until(step)
            can_gain = len(self.fleet) < len(sizes) and len(set(sizes)) == 1
            if can_gain and step < STEPS_MIN - JOIN_STEPS and draw.random() < 0.7:
                self.gain(sizes[0])
            elif len(self.fleet) > 1:
                victim = draw.choice([self.machine_with_rank_0(), *self.fleet])
                self.lose(victim, has_notice=draw.random() < 0.6)
            step, events = self.step() + draw.randrange(RESTART_STEPS, 25), events + 1
        self.finish()
        self.assert_as_without_failures(sum(sizes), repeated_steps=8 * events)
        for best, delivered in self.found("best") if script.keeps_best else ():
            self.assertAlmostEqual(best, delivered, delta=0.02)


for each in range(*map(int, os.environ.get("WEIGHTMESH_DEALING_SEEDS", "0:24").split(":"))):
    setattr(Sweep, f"test_seed_{each}", lambda self, seed=each: self.check(seed))

if __name__ == "__main__":
    unittest.main()
