"""One training: starts its daemons and trainers, and reads what they have reached."""
import contextlib
import json
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time
from typing import NamedTuple

from methods import ALL_REDUCE, Method

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[3] / "client/python"))
from weightmesh.launcher.node.daemon import Daemon

_REPORT_EVERY = 10
_MODEL_BYTES = 4 * 16_282  # MLP 16-128-64-64-26 in fp32
# Many trainers share few cores, and no pull may be late.
_DEADLINE_MS = 60_000
_POLL_SECONDS = 0.02


class TrainingFailed(Exception):
    """The message says why."""


class Training(NamedTuple):
    method: Method
    workers: int
    seed: int
    rate: float  # the peak learning rate
    rounds: int
    validates: bool = False  # scores on the validation rows, not on the test rows

    @property
    def replicas(self):
        return self.method.groups or self.workers

    def arguments(self):
        """Of letter_trainer. They decide the result; the number of daemons does not."""
        return [
            *self.method.options.split(),
            f"--replicas={self.replicas}",
            f"--workers={self.workers // self.replicas}",
            f"--seed={self.seed}",
            f"--lr={self.rate:g}",
            f"--rounds={self.rounds}",
            *(["--validate"] if self.validates else []),
        ]


class Result(NamedTuple):
    accuracy: float  # in %, the mean of the replicas' own models
    curve: list  # [round, accuracy in %] of the first replica; empty without communication
    # What a replica receives in a round, with padding and checksums. For all-reduce: in an ideal ring.
    round_bytes: float
    seconds: float


def train(training, programs, daemons):
    """Returns the Result. `programs` is the folder of the executables. Raises TrainingFailed."""
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="weightmesh-paper-") as folder:
        with _Processes(programs, pathlib.Path(folder)) as processes:
            if training.method.uses_daemons:
                reports, round_bytes = _train_on_mesh(training, processes, daemons)
            else:
                reports, round_bytes = _train_in_one_process(training, processes)
    accuracy = 100 * statistics.fmean(report["accuracy"] for report in reports)
    curve = [[row["round"], 100 * row["accuracy"]] for row in reports[0].get("losses", [])]
    return Result(accuracy, curve, round_bytes, time.monotonic() - began)


def _reports_every(training, has_curve):
    """A report scores the model, which takes longer than a round."""
    has_curve = has_curve and not training.validates
    return f"--report-every={_REPORT_EVERY if has_curve else training.rounds}"


def _train_in_one_process(training, processes):
    communicates = training.method.name != "none"
    reports = processes.train([[*training.arguments(), _reports_every(training, communicates)]])
    models = 2 - 2 / training.workers if training.method == ALL_REDUCE else int(communicates)
    return reports, models * _MODEL_BYTES


def _train_on_mesh(training, processes, daemons):
    started = []
    for k in range(daemons):
        started.append(processes.start_daemon(k, seeds=started[:1]))
    reports = processes.train(
        [
            *training.arguments(),
            f"--replica={k}",
            f"--socket={started[k % daemons].socket}",
            f"--round-deadline-ms={_DEADLINE_MS}",
            _reports_every(training, k == 0),
        ]
        for k in range(training.replicas)
    )
    for report in reports:
        check_undisturbed(report, training.rounds)
    received = sum(processes.bytes_received(daemon.address) for daemon in started)
    return reports, received / training.replicas / training.rounds


def check_undisturbed(report, rounds):
    """A trainer trains on if the mesh fails. Its result would then be that of another method."""
    # A learning rate that is too high leads to NaN. Such segments are REFUSED, and that is a result.
    lost = sum(count for name, count in report["pulls"].items() if name not in ("ARRIVED", "REFUSED"))
    if lost or report["rounds_mixed"] != rounds or report["rejoins"]:
        raise TrainingFailed(
            f"replica {report['replica']} has mixed {report['rounds_mixed']} of {rounds} rounds, and "
            f"lost {lost} pulls. The machine may have been paused, or too busy"
        )


class _Processes(contextlib.ExitStack):
    """The processes of a training. All are killed at the end of the `with` block."""

    def __init__(self, programs, folder):
        super().__init__()
        self._programs = programs
        self._folder = folder
        # The user's settings are for the user's own mesh.
        self._environment = {k: v for k, v in os.environ.items() if not k.startswith(("UCX_", "WEIGHTMESH_"))}
        self._environment["OPENBLAS_NUM_THREADS"] = "1"

    def start_daemon(self, k, seeds):
        """Returns the Daemon when it serves. `seeds` are other Daemons."""
        folder = self._folder / f"daemon-{k}"
        folder.mkdir()
        daemon = Daemon(self._programs / "weightmeshd", folder, *(f"--seed={seed.address}" for seed in seeds))
        try:
            daemon.start(env=self._environment)
        except RuntimeError as error:
            raise TrainingFailed(str(error)) from None
        self.callback(daemon.kill)
        return daemon

    def train(self, command_lines):
        """Runs a trainer for each command line, all at once. Returns their result files."""
        trainers = {}
        for k, arguments in enumerate(command_lines):
            name = f"trainer-{k}"
            result = f"--result={self._folder / name}"
            trainers[name] = self._start(name, "letter_trainer", [*arguments, result])
        while any([trainer.poll() != 0 for trainer in trainers.values()]):
            for name, trainer in trainers.items():
                if trainer.returncode:
                    raise self._failure(name, trainer)
            time.sleep(_POLL_SECONDS)
        return [json.loads((self._folder / name).read_text()) for name in trainers]

    def bytes_received(self, address):
        """By all replicas of a daemon, as it has counted them."""
        asking = self._start("links", "weightmeshctl", [f"--daemon={address}", "--output=json", "links"])
        if asking.wait() != 0:
            raise self._failure("links", asking)
        links = json.loads(self._log("links").read_text())["links"]
        return sum(int(link["bytes_received"]) for link in links)

    def _log(self, name):
        return self._folder / f"{name}.log"

    def _start(self, name, program, arguments):
        with self._log(name).open("w") as log:
            command = [self._programs / program, *arguments]
            process = subprocess.Popen(command, stdout=log, stderr=log, env=self._environment)
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def _failure(self, name, process):
        last_lines = "\n".join(self._log(name).read_text().splitlines()[-5:])
        return TrainingFailed(f"{name} has ended with status {process.returncode}:\n{last_lines}")
