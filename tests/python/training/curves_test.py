"""Tests that a daemon records the curves for its status page even while nobody views that page.

The C++ example trainer runs with a real daemon, and the test then fetches /api/curves. A curve has
a value, such as the loss, for each *round* (a step with an exchange of weights).
"""

import json
import re
import subprocess
import unittest
import urllib.request

from daemons import BUILD, DaemonTest


class Curves(DaemonTest):
    def setUp(self):
        self.daemon = self.start_daemon(http="127.0.0.1:0")
        self.page = re.search(r"(http://\S+) shows the mesh", self.daemon.log.read_text())[1]

    def train(self, *options):
        """Returns the loss of each round."""
        command = [
            BUILD / "bin/letter_trainer",
            f"--socket={self.daemon.socket}",
            "--report-every=1",
        ]
        output = subprocess.check_output([*command, *options], text=True, timeout=120)
        return {
            int(k): float(loss) for k, loss in re.findall(r"round (\d+)/\d+  loss (\S+)", output)
        }

    def curves(self):
        with urllib.request.urlopen(f"{self.page}/api/curves") as answer:
            return {
                (each["run_id"], each["name"]): each["points"]
                for each in json.load(answer)["curves"]
            }

    def test_they_reach_from_the_first_round_to_the_last(self):
        run_id = 'a "run" <é>\\'
        losses = self.train(f"--run-id={run_id}", "--rounds=20", "--pace-ms=50")
        curves = self.curves()
        self.assertEqual(
            set(curves), {(run_id, name) for name in ("", "loss", "accuracy", "learning_rate")}
        )
        self.assertIn(curves[run_id, ""][0][0], (1, 2))  # the next round may overtake the sample
        self.assertEqual(curves[run_id, ""][-1][0], 20)
        self.assertGreater(len(curves[run_id, "loss"]), 2)
        for number, loss in curves[run_id, "loss"]:
            # The trainer reports after the exchange, so the value may be that of the round before.
            self.assertLess(min(abs(loss - losses.get(k, 0)) for k in (number - 1, number)), 1e-3)

    def test_the_next_run_of_the_same_name_begins_anew(self):
        self.train("--rounds=20", "--pace-ms=50")
        self.train("--rounds=5", "--pace-ms=50")
        self.assertEqual({points[-1][0] for points in self.curves().values()}, {5})


if __name__ == "__main__":
    unittest.main()
