"""deploy/demo/paper: its statistics, its sweep, and a short run with real daemons."""
import os
import pathlib
import subprocess
import sys
import tempfile
import unittest
import xml.etree.ElementTree

from machine import needs

PAPER = pathlib.Path(__file__).resolve().parents[2] / "deploy/demo/paper"
PROGRAMS = pathlib.Path(os.environ["WEIGHTMESH_BUILD"]) / "bin"
sys.path.insert(0, str(PAPER))

from methods import CROSSOVER, FOUR_PEERS, METHODS, WORKERS
from rates import RATES, Rates, climb
from training import Training, TrainingFailed, check_undisturbed, train


class Paper(unittest.TestCase):
    @needs("module:scipy")
    def test_the_interval_of_students_sleep_data(self):
        from tables import paired_difference

        first = [0.7, -1.6, -0.2, -1.2, -0.1, 3.4, 3.7, 0.8, 0.0, 2.0]
        second = [1.9, 0.8, 1.1, 0.1, -0.1, 4.4, 5.5, 1.6, 4.6, 3.4]
        mean, margin = paired_difference(second, first)
        self.assertAlmostEqual(mean - margin, 0.7001, 4)
        self.assertAlmostEqual(mean + margin, 2.4599, 4)

    def test_a_sweep_goes_beyond_the_best_rate_in_either_direction(self):
        self.assertLessEqual({16, 22, 32}, set(climb(lambda rate: -abs(rate - 22), 5.6)))
        self.assertLessEqual({0.7, 1, 1.4}, set(climb(lambda rate: -abs(rate - 1), 5.6)))

    def test_a_sweep_does_not_stop_at_a_tie(self):
        scores = {5.6: 95.5, 8: 95.45, 11: 96, 16: 90}
        self.assertEqual(climb(scores.get, 5.6), scores)

    def test_every_cell_has_a_rate_inside_the_grid(self):
        rates = Rates(PAPER / "rates.csv")
        for method in METHODS.values():
            for workers in WORKERS:
                self.assertIn(rates.best(method, workers), RATES[1:-1])

    def test_a_disturbed_training_is_no_result(self):
        good = {"replica": 0, "pulls": {"ARRIVED": 9, "LATE": 0}, "rounds_mixed": 9, "rejoins": 0}
        check_undisturbed(good, 9)
        for change in ({"pulls": {"ARRIVED": 8, "LATE": 1}}, {"rounds_mixed": 0}, {"rejoins": 1}):
            self.assertRaises(TrainingFailed, check_undisturbed, {**good, **change}, 9)

    def test_a_trainer_that_fails_is_named(self):
        with self.assertRaisesRegex(TrainingFailed, "(?s)trainer-.*--lr"):
            train(Training(CROSSOVER, 8, 1, -1, 5), PROGRAMS, 1)

    def test_four_peers_move_no_more_bytes_and_daemons_change_nothing(self):
        one, three = (train(Training(FOUR_PEERS, 8, 1, 8, 5), PROGRAMS, count) for count in (1, 3))
        self.assertEqual(one._replace(seconds=0), three._replace(seconds=0))
        crossover = train(Training(CROSSOVER, 8, 1, 8, 5), PROGRAMS, 1)
        self.assertTrue(0.9 < one.round_bytes / crossover.round_bytes <= 1)

    @needs("module:scipy", "module:matplotlib")
    def test_a_second_start_trains_only_what_is_missing(self):
        with tempfile.TemporaryDirectory() as folder:
            command = [sys.executable, "-B", PAPER, "--workers=8", "--seeds=2", "--rounds=3"]
            command.append(f"--folder={folder}")
            first = subprocess.run(command, capture_output=True, text=True, check=True)
            next(pathlib.Path(folder).glob("*/method=unfair*")).unlink()
            second = subprocess.run(command, capture_output=True, text=True, check=True)
            xml.etree.ElementTree.parse(f"{folder}/accuracy.svg")
        self.assertIn("17 of 18 trainings are done already", second.stderr)
        self.assertEqual(first.stdout, second.stdout)
        self.assertRegex(first.stdout, r"\| SGP, 2 peers +\| +\d+\.\d\d \(75\.30\) \| 131 ")
