"""Repeats the table of the Crossover-SGD paper on UCI Letter, with real daemons and trainers.

Ctrl-C stops it, and the same command goes on where it stopped.
"""
import argparse
import os
import pathlib
import signal
import sys

from methods import CROSSOVER, METHODS, ROUNDS, WORKERS
from rates import Rates
from results import Results, write_whole
from training import Training, TrainingFailed

HERE = pathlib.Path(__file__).resolve().parent
BUILD = HERE.parents[2] / "build"

REPORT = """\
Test accuracy in % after {rounds} rounds, mean of {seeds} seeds. In brackets: the paper's ResNet-50 on ImageNet.

{accuracies}

Difference to Crossover on the same seeds, with its 95 % confidence interval. *: the interval excludes 0.

{differences}
"""


def parse_options():
    parser = argparse.ArgumentParser(
        prog="deploy/demo/paper.sh", description=__doc__, epilog="--no-install installs no packages."
    )
    add = parser.add_argument
    add("--quick", action="store_true", help="only 8 and 64 workers, and 3 seeds")
    add("--seeds", type=int, metavar="N", help="trainings for each cell of the table [5]")
    add("--workers", type=int, nargs="+", choices=WORKERS, metavar="N", help="of 8, 16, 32, 64 [all]")
    add("--methods", nargs="+", choices=METHODS, metavar="NAME", help=f"of {', '.join(METHODS)} [all]")
    add("--rounds", type=int, default=ROUNDS, metavar="N", help=f"[{ROUNDS}, which the rates are for]")
    add("--daemons", type=int, default=1, metavar="N", help="that the replicas share; same results [1]")
    add("--sweep", action="store_true", help="find the learning rates anew, into FOLDER/rates.csv")
    add("--folder", type=pathlib.Path, default=BUILD / "paper", help="for all results [build/paper]")
    options = parser.parse_args()
    if options.seeds is None:
        options.seeds = 3 if options.quick else 5
    if options.seeds < 2:
        parser.error("--seeds must be at least 2, or there is no confidence interval")
    if options.daemons < 1 or options.rounds < 1:
        parser.error("--daemons and --rounds must be at least 1")
    options.workers = sorted(set(options.workers or ((8, 64) if options.quick else WORKERS)))
    names = {CROSSOVER.name, *(options.methods or METHODS)}
    options.methods = [method for name, method in METHODS.items() if name in names]
    return options


def measure(options):
    """{method: {workers: [the Result of each seed]}}"""
    programs = pathlib.Path(os.environ.get("WEIGHTMESH_BUILD", BUILD / "release")) / "bin"
    results = Results(options.folder, programs, options.daemons)
    rates = Rates((options.folder if options.sweep else HERE) / "rates.csv")
    rates.complete(options.methods, options.workers, results)
    trainings = [
        Training(method, workers, seed, rates.best(method, workers), options.rounds)
        for seed in range(1, options.seeds + 1)
        for method in options.methods
        for workers in options.workers
    ]
    done = results.of_all(trainings)
    cells = {}
    for one in trainings:
        cells.setdefault(one.method, {}).setdefault(one.workers, []).append(done[one])
    return cells


def main():
    options = parse_options()
    try:  # not before, so that --help needs no packages
        import picture
        import tables
    except ImportError as error:
        sys.exit(f"paper.sh: {error}; `deploy/install_packages.sh paper` installs what it needs")
    for ending in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(ending) == signal.SIG_DFL:
            signal.signal(ending, signal.default_int_handler)
    try:
        cells = measure(options)
    except KeyboardInterrupt:
        sys.exit("\npaper.sh: stopped. The same command goes on from here.")
    except (TrainingFailed, OSError) as error:
        sys.exit(f"paper.sh: {error}\nFinished trainings are kept. The same command tries this one again.")
    report = REPORT.format(
        rounds=options.rounds,
        seeds=options.seeds,
        accuracies=tables.accuracies(cells),
        differences=tables.differences(cells),
    )
    write_whole(options.folder / "tables.md", report)
    picture.draw(cells, options.workers[-1], options.folder / "accuracy.svg")
    print(f"\n{report}\nThese tables and the picture: {options.folder}/tables.md, accuracy.svg")


main()
