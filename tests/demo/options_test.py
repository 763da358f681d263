"""Tests how weightmesh_demo parses its command line: the defaults, and each error message.

The demo trains a small model on several local daemons. Nothing is started here.
"""

import unittest

from demos import PROGRAMS, options_of
from weightmesh_demo.options import UsageError

DEFAULTS = {
    **{"nodes": 4, "rounds": 280, "segments": 18, "workers": 1, "peers": 1, "seed": 1},
    **{"schedule": "hash_cycle", "wire": "fp32", "mode": "lockstep", "pace_ms": 0},
    **{"slow": None, "kill": None, "chaos": None, "keep_running": False, "baselines": True},
    **{"output": "table", "work_dir": "", "data": ""},
    **{name: f"{PROGRAMS}/{name}" for name in ("weightmeshd", "weightmeshctl", "letter_trainer")},
}
# Maps a part of an error message to the command lines that must cause it.
REFUSALS = {
    "--nodes: ": ["--nodes 0", "--nodes 65", "--nodes 1.5", "--nodes"],
    "--nodes is given twice": ["--nodes 2 --nodes=3"],
    "invalid choice": ["--schedule ring", "--wire fp8", "--output xml", "--mode lazy"],
    "not in range": ["--chaos x", "--chaos -1", "--seed -1", "--pace-ms -1"],
    "unrecognized": ["--noodles", "--node 3", "3"],
    "K@ROUND": ["--kill 2", "--kill=-1@5", "--kill 1@0"],
    "K:FACTOR": ["--slow 1", "--slow 1:1", "--slow 1:101", "--slow 1:nan", "--slow=-1:3"],
    "0 to 3": ["--kill 4@50", "--mode async --slow 4:3"],
    "below --rounds": ["--kill 1@280"],
    "--pace-ms, which is 0": ["--slow 1:3"],
    "exclude each other": ["--chaos 1 --kill 2@100", "--chaos 1 --slow 1:3"],
    "--chaos needs --nodes 3": ["--chaos 1 --nodes 2"],
    "--pace-ms 50": ["--chaos 1 --pace-ms 0"],
    "give more --rounds": ["--chaos 1 --rounds 50", "--chaos 1 --pace-ms 30 --rounds 334"],
}


class OptionsTest(unittest.TestCase):
    def test_defaults_and_what_each_option_changes(self):
        for line, changes in {
            "--keep-running=false --no-baselines=0": {},
            "--keep-running=true --no-baselines": {"keep_running": True, "baselines": False},
            "--nodes 8 --rounds=100 --seed 0x10": {"nodes": 8, "rounds": 100, "seed": 16},
            "--wire bf16 --kill 2@50": {"wire": "bf16", "kill": (2, 50)},
            "--letter-trainer /b --data /d": {"letter_trainer": "/b", "data": "/d"},
            "--mode overlap": {"mode": "overlap", "pace_ms": 20},
            "--mode async --pace-ms 0": {"mode": "async"},
            "--chaos 0 --mode async": {"chaos": 0, "mode": "async", "pace_ms": 200},
            "--chaos 7 --rounds 51": {"chaos": 7, "rounds": 51, "pace_ms": 200},
        }.items():
            self.assertEqual(vars(options_of(line)), {**DEFAULTS, **changes}, line)

    def test_a_slow_trainer_has_longer_rounds_and_outside_lockstep_fewer(self):
        for line, expected in {
            "--mode async --slow 1:3 --pace-ms 10": [(10, 280), (30, 93)],
            "--slow 1:2.5 --pace-ms 10": [(10, 280), (25, 280)],
            "--mode overlap --slow 0:100 --rounds 5": [(2000, 1), (20, 5)],
        }.items():
            slow = options_of(line)
            self.assertEqual([(slow.pace_ms_of(k), slow.rounds_of(k)) for k in (0, 1)], expected)

    def test_refusals_name_the_fault(self):
        for expected, lines in REFUSALS.items():
            for line in lines:
                with self.subTest(line), self.assertRaisesRegex(UsageError, expected):
                    options_of(line)
