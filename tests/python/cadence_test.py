"""How replicas choose their local steps together, without a daemon."""

import random
import unittest

import meshes  # noqa: F401  (it finds the package)

from weightmesh._cadence import STRIDE_MAX, Cadence, Plan


def run(needs_at, rounds, replicas=8, seed=1):
    """Each replica hears one random other in each round. Returns (step, plan) of each round.

    needs_at(step) gives each replica's need. Fails if the replicas ever have different plans.
    """
    chance, marks, step, history = random.Random(seed), [0] * replicas, 0, []
    for _ in range(rounds):
        published = marks[:]
        cadences = []
        for k, need in enumerate(needs_at(step)):
            heard = [published[other] for other in chance.sample(range(replicas), 6)]
            cadence = Cadence.of_mark(max(marks[k], *heard), step)
            if step >= cadence.until:
                cadence = cadence.following(step, 10, (1, 2), STRIDE_MAX)
            else:
                cadence = cadence.told(need, step)
            assert cadence.mark >= marks[k], "a mark may only grow"
            marks[k] = cadence.mark
            cadences.append(cadence)
        (plan,) = {cadence.plan for cadence in cadences}
        history.append((step, plan))
        step += plan.stride
    return history


class Choosing(unittest.TestCase):
    def test_the_slowest_link_decides(self):
        for need, plan in (
            (0.001, Plan(1)),
            (0.7, Plan(2)),
            (1.05, Plan(3)),
            (2.5, Plan(6)),
            (4, Plan(5, has_one_peer=True)),
            (1e9, Plan(STRIDE_MAX, has_one_peer=True)),
        ):
            needs = [need / 10] * 7 + [need]
            self.assertEqual(run(lambda _, needs=needs: needs, 30)[-1][1], plan, need)

    def test_it_follows_a_link_that_changes(self):
        history = run(lambda step: [8 if 300 <= step < 1200 else 0.3] * 8, 800)
        for step, plan in history:
            if 30 <= step < 300 or step >= 1200 + 200:
                self.assertEqual(plan, Plan(1), step)
            elif 320 <= step < 1200:
                self.assertEqual(plan, Plan(9, has_one_peer=True), step)

    def test_noise_does_not_change_the_plan_again_and_again(self):
        for seed in range(20):
            chance = random.Random(seed)
            mean = chance.randint(1, 5) / 2.1  # two peers just fill so many steps
            needs = [[mean * chance.uniform(0.95, 1.05)] * 8 for _ in range(300)]
            history = run(lambda _, needs=needs: needs.pop(), 300, seed=seed)
            plans = [plan for _, plan in history]
            self.assertLessEqual(sum(a != b for a, b in zip(plans, plans[1:])), 3, seed)


if __name__ == "__main__":
    unittest.main()
