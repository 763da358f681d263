"""Tests the C++ example trainer under `weightmesh run`, with real processes on loopback.

The trainer gets no option for its socket, run or name, and must take them from the launcher's
environment. The cases cover a normal run, a late machine, and restarts of a trainer and of the
daemon. A *round* is one training step with an exchange of weights.
"""

import json
import os
import pathlib
import re
import signal
import sys
import unittest

from daemons import BUILD, DaemonTest
from launcher.launches import Launch, eventually, read_process, read_text

import weightmesh

TRAINER = BUILD / "bin" / "letter_trainer"
ON_LOOPBACK = "--address=127.0.0.1", "--port=0"
ENDLESS = "--rounds=1000000", "--pace-ms=10", "--report-every=1"
# Runs the rest of its command line, and appends the output to the file $0.
LOGGED = "sh", "-c", 'exec "$@" >>"$0"'
# The same, and once more if the trainer fails.
LOGGED_TWICE = "sh", "-c", '"$@" >>"$0" || exec "$@" >>"$0.again"'


def reports(log):
    """Parses the trainers' log into {replica's name: {round: loss}}."""
    found = {}
    for name, number, loss in re.findall(
        r"(?m)^(\S+): round (\d+)/\d+  loss (\S+) ", read_text(log)
    ):
        found.setdefault(name, {})[int(number)] = float(loss)
    return found


class LaunchedExample(DaemonTest):
    def setUp(self):
        self.folder = self.new_folder()
        self.log = self.folder / "log"

    def launch(self, *words):
        environment = {
            **{k: v for k, v in os.environ.items() if not k.startswith(("SLURM", "LOCAL_RANK"))},
            "PYTHONPATH": str(pathlib.Path(weightmesh.__file__).parents[1]),
            "TMPDIR": str(self.folder),
            "XDG_STATE_HOME": str(self.folder),
            "WEIGHTMESH_PROGRAMS": str(BUILD / "bin"),
        }
        command = sys.executable, "-m", "weightmesh", "run", *words
        launch = Launch(self.folder, command, env=environment)
        self.addCleanup(launch.kill)
        return launch

    def await_reports(self, launch, log, replicas, after=0):
        """Waits until so many replicas have reported a round above `after`."""

        def find():
            self.assertIsNone(launch.process.poll(), launch)
            found = reports(log)
            return sum(max(each) > after for each in found.values()) == replicas and found

        return eventually(find, launch.__str__)

    def test_four_replicas_learn_together_without_options(self):
        launch = self.launch("--local=4", *LOGGED, self.log, TRAINER)
        self.assertEqual(launch.wait(), 0, launch)
        ends = re.findall(
            r"(?m)^\S+: accuracy (\S+) % after 280 rounds in \S+ s$", read_text(self.log)
        )
        self.assertEqual(len(ends), 4, read_text(self.log))
        self.assertGreater(min(map(float, ends)), 94)

    def test_each_replica_has_batches_of_its_own_and_the_result_is_whole(self):
        result = self.folder / "result.json"
        options = "--rounds=20", "--report-every=1", f"--result={result}"
        launch = self.launch("--local=3", *LOGGED, self.log, TRAINER, *options)
        self.assertEqual(launch.wait(), 0, launch)
        found = reports(self.log)
        # The first weights are equal, so only the batches can make a difference.
        self.assertEqual(len({(each[1], each[2]) for each in found.values()}), 3, found)
        written = json.loads(result.read_text())
        self.assertIn(written["replica_name"], found)
        self.assertEqual((written["replicas"], written["rounds_alone"]), (3, 0))
        self.assertGreater(written["pulls"]["ARRIVED"], 0)

    def test_a_machine_joins_later(self):
        first = self.launch("--replicas=1", *ON_LOOPBACK, *LOGGED, self.log, TRAINER, *ENDLESS)
        join = first.join_options()
        self.await_reports(first, self.log, 1, after=5)
        log = self.folder / "late"
        late = self.launch(*join, "--local=2", *ON_LOOPBACK, *LOGGED, log, TRAINER, *ENDLESS)
        for name, losses in self.await_reports(late, log, 2).items():
            self.assertNotIn(name, reports(self.log))
            self.assertGreater(min(losses), 5)

    def test_a_trainer_that_starts_again_joins_the_run(self):
        launch = self.launch("--local=2", *LOGGED_TWICE, self.log, TRAINER, *ENDLESS)
        names = self.await_reports(launch, self.log, 2, after=5)
        trainers = [
            p for p in launch.descendants() if read_process(p, "comm") == "letter_trainer\n"
        ]
        os.kill(trainers[0], signal.SIGKILL)
        ((name, losses),) = self.await_reports(launch, f"{self.log}.again", 1).items()
        self.assertIn(name, names)
        self.assertGreater(min(losses), 5)

    def test_the_trainers_come_back_to_a_new_daemon(self):
        launch = self.launch("--local=2", *LOGGED, self.log, TRAINER, *ENDLESS)
        self.await_reports(launch, self.log, 2, after=5)
        launch.daemon_may_end = True
        os.kill(launch.daemon(), signal.SIGKILL)
        launch.says(r"(?s)the daemon is back.*the daemon is back")


if __name__ == "__main__":
    unittest.main()
