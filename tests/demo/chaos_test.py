"""weightmesh_demo --chaos: all come back, and the accuracy is as good as without chaos.

By default there are 30 seconds of chaos with twenty rounds a second. After so many rounds the
accuracy hardly depends on single rows of the data. WEIGHTMESH_CHAOS_SECONDS sets another length,
with the demo's own five rounds a second. WEIGHTMESH_CHAOS_SEED sets another seed.

With --chaos the demo kills, pauses and drains its real daemons and trainers while they train. A
*round* is one training step with an exchange of weights.
"""

import json
import os
import re
import shutil

from demos import DemoTest

SEED = os.environ.get("WEIGHTMESH_CHAOS_SEED", "1")
SECONDS = int(os.environ.get("WEIGHTMESH_CHAOS_SECONDS", "0"))
PACE_MS = 200 if SECONDS else 50
ROUNDS = ((SECONDS or 30) + 10) * 1000 // PACE_MS  # the last 10 s are quiet
# The accuracy that chaos may cost, in percentage points.
POINTS_LOST_MAX = 0.5
# Rounding alone changes one training's accuracy by up to 0.3 points, so three are averaged.
TRAINING_SEEDS = 1, 2, 3


class ChaosTest(DemoTest):
    def train(self, line):
        shutil.rmtree(self.work)
        demo = self.start(f"--nodes 8 --rounds {ROUNDS} --output json --no-baselines {line}")
        output, log = self.finish(demo)
        return json.loads(output), log

    def ucx_may_abort(self):
        found = re.search(r"UCX version=(\d+)\.(\d+)", (self.work / "daemon-0.log").read_text())
        return (int(found[1]), int(found[2])) < (1, 14)

    def assert_all_came_back(self, report, log):
        counts = report["chaos"]
        gone = counts["trainers_killed"] + counts["daemons_killed"] + counts["drains"]
        self.assertTrue(gone and counts["trainers_paused"] + counts["daemons_paused"], log)
        self.assertTrue(counts["daemons_aborted"] == 0 or self.ucx_may_abort(), log)
        # An abort adds a return, unless the node was leaving or coming anyway.
        extra_returns = counts["joins"] + counts["rejoins"] - gone
        self.assertIn(extra_returns, range(counts["daemons_aborted"] + 1), log)
        self.assertFalse([one for one in report["replicas"] if one["alone"] or one["away"]], log)
        self.assertIn("takes part again, after", log)
        self.assertIn("daemon 0: daemon ", log)

    def test_all_come_back_and_reach_the_usual_accuracy(self):
        points_lost = {"mean_accuracy": 0, "mean_model_accuracy": 0}
        for seed in TRAINING_SEEDS:
            quiet, _ = self.train(f"--seed {seed}")
            report, log = self.train(f"--seed {seed} --chaos {SEED} --pace-ms {PACE_MS}")
            self.assert_all_came_back(report, log)
            for key in points_lost:
                print(f"{key}: {report[key]:.2%} with chaos, {quiet[key]:.2%} without")
                points_lost[key] += 100 * (quiet[key] - report[key]) / len(TRAINING_SEEDS)
        self.assertLessEqual(max(points_lost.values()), POINTS_LOST_MAX, points_lost)
