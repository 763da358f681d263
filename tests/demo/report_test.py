"""Tests the final report of weightmesh_demo against output that earlier releases have printed.

The folder `recorded` holds the data of a demo run for each of CASES. Today's code must compute the
same sums and print the same text from it.
"""

import json
import unittest

from demos import RECORDED, options_of
from weightmesh_demo.report import as_text, summarize

CASES = {
    "plain": "--nodes 3 --rounds 30",
    "kill": "--nodes 3 --rounds 90 --mode async --slow 2:3 --kill 0@20 --keep-running",
    "chaos": "--nodes 3 --rounds 110 --chaos 1",
}


class ReportTest(unittest.TestCase):
    def test_sums_and_text(self):
        for name, line in CASES.items():
            with self.subTest(name):
                options = options_of(f"{line} --weightmeshctl=/a&b/weightmeshctl")
                report = json.loads((RECORDED / f"{name}.json").read_text())
                text = (RECORDED / f"{name}.txt").read_text()
                self.assertEqual(as_text(report, options) + "\n", text)
                sums = ("seed", "away_at_end", "redirects")
                counts = {k: n for k, n in report.get("chaos", {}).items() if k not in sums}
                made = summarize(options, report["replicas"], counts or None)
                self.assertAlmostEqual(made.pop("mean_accuracy"), report["mean_accuracy"], 12)
                self.assertEqual(made, {key: report[key] for key in made})

    def test_a_replica_that_is_away_and_daemons_that_ucx_has_aborted(self):
        report = json.loads((RECORDED / "chaos.json").read_text())
        options = options_of(CASES["chaos"])
        del report["replicas"][0]["accuracy"]
        report["replicas"][0]["away"] = True
        report["chaos"]["daemons_aborted"] = 9
        made = summarize(options, report["replicas"], {})
        self.assertAlmostEqual(made["mean_accuracy"], 0.87625)
        self.assertEqual(made["chaos"]["away_at_end"], 1)
        text = as_text(report, options)
        self.assertIn("  replica 0                 -     it was away at the end\n", text)
        self.assertIn("\n  UCX aborted 9 daemons, as it may before 1.14", text)
