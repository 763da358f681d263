"""The best learning rate of each method: the sweep on validation rows, and the file that keeps it."""
import csv
import statistics
import sys

from methods import METHODS, ROUNDS
from results import write_whole
from training import Training

# Each is about 1.4 times the one before.
RATES = (0.25, 0.35, 0.5, 0.7, 1, 1.4, 2, 2.8, 4, 5.6, 8, 11, 16, 22, 32, 45, 64)
# The table uses other seeds, and other rows.
_SEEDS = (101, 102)
_FIRST_RATE = 5.6
# Two seeds cannot tell rates apart whose accuracies differ by less than this, in points.
_TIE = 0.1


def climb(score, start):
    """{rate: score(rate)} from `start` on, until the highest and the lowest rate are clearly worse."""
    scores = {start: score(start)}
    while True:
        good = [RATES.index(rate) for rate in scores if scores[rate] > max(scores.values()) - _TIE]
        untried = [rate for rate in RATES[max(min(good) - 1, 0) : max(good) + 2] if rate not in scores]
        if not untried:
            return scores
        scores[untried[-1]] = score(untried[-1])


class Rates:
    """The sweeps in a CSV file: a row for each method, number of workers and rate that was tried."""

    def __init__(self, file):
        self._file = file
        self._sweeps = {}  # {(name, workers): {rate: accuracy}}
        for row in csv.DictReader(file.read_text().splitlines() if file.exists() else []):
            sweep = self._sweeps.setdefault((row["method"], int(row["workers"])), {})
            sweep[float(row["rate"])] = float(row["validation_accuracy"])

    def best(self, method, workers):
        """REQUIRES: `complete` has been called for them."""
        return self._best_of(method.tuned_as or (method.name, workers))

    def complete(self, methods, sizes, results):
        """Runs the sweeps that the file lacks, and adds them to it."""
        wanted = [method.tuned_as or (method.name, workers) for workers in sizes for method in methods]
        missing = [key for key in dict.fromkeys(wanted) if key not in self._sweeps]
        for number, (name, workers) in enumerate(missing, 1):
            self._sweep(METHODS[name], workers, results, f"[sweep {number:2}/{len(missing)}]")
            self._write()

    def _best_of(self, key):
        return max(sorted(self._sweeps[key]), key=self._sweeps[key].get)

    def _sweep(self, method, workers, results, progress):
        def score(rate):
            trainings = [Training(method, workers, seed, rate, ROUNDS, True) for seed in _SEEDS]
            accuracy = round(statistics.fmean(results.of(one).accuracy for one in trainings), 4)
            line = f"{progress} {method.title:21} {workers:2} workers, rate {rate:4g}: {accuracy:5.2f} %"
            print(line, file=sys.stderr)
            return accuracy

        smaller = (method.name, workers // 2)
        start = self._best_of(smaller) if smaller in self._sweeps else _FIRST_RATE
        self._sweeps[method.name, workers] = climb(score, start)

    def _write(self):
        lines = ["method,workers,rate,validation_accuracy,chosen"]
        for (name, workers), sweep in sorted(self._sweeps.items()):
            for rate, accuracy in sorted(sweep.items()):
                chosen = "yes" if rate == self._best_of((name, workers)) else ""
                lines.append(f"{name},{workers},{rate:g},{accuracy:.4f},{chosen}")
        write_whole(self._file, "\n".join(lines) + "\n")
