"""Tests `weightmesh run` under a real Slurm, with the `srun` command that the README gives.

The cluster's nodes are network namespaces. The cases cover how tasks share a node's GPUs and cores,
signals, failed tasks and nodes, and several experiments in one batch script. *Events* are the lines
of JSON that the test's trainer prints; "mixed" means that it has averaged with a peer.
"""

import json
import os
import pathlib
import re
import shlex
import signal
import sys
import unittest

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "python"))

from daemons import BUILD, CHECKOUT, DaemonTest
from launcher.launches import eventually, read_text

EXAMPLES = CHECKOUT / "client/python/examples"
sys.path.insert(0, str(EXAMPLES))

from cluster import Cluster  # noqa: E402
from machines import Machines  # noqa: E402

# The README's srun command, up to the launcher.
SRUN = re.search(r"^(srun .*?) weightmesh run ", (CHECKOUT / "README.md").read_text(), re.M)[1]
TRAIN = f"weightmesh run {CHECKOUT}/tests/python/launcher/job_trainer.py --events=events"


class Slurm(DaemonTest):
    def setUp(self):
        machines = self.enterContext(Machines(4, 0))
        self.folder = folder = machines.folder
        for name in "events", "home", "bin", "tmp":
            (folder / name).mkdir()
        launcher = folder / "bin/weightmesh"
        launcher.write_text(f'#!/bin/sh\nexec {sys.executable} -B -m weightmesh "$@"\n')
        launcher.chmod(0o755)
        environment = {
            "PATH": f"{folder}/bin:{os.environ['PATH']}:/usr/sbin",
            "HOME": f"{folder}/home",
            "TMPDIR": f"{folder}/tmp",
            "PYTHONPATH": str(CHECKOUT / "client/python"),
            "WEIGHTMESH_LIBRARY": str(BUILD / "lib/libweightmesh.so"),
            "WEIGHTMESH_PROGRAMS": str(BUILD / "bin"),
        }
        self.slurm = Cluster(machines, environment)

    def srun(self, options, line):
        return self.slurm.start(f"{SRUN} {options} {line}")

    def sbatch(self, options, line):
        """Returns the job's number."""
        words = f"--parsable --no-kill --output=output {options} --wrap={shlex.quote(line)}"
        return self.slurm.ask(f"sbatch {words}").strip()

    def events(self, name, count=1, where=lambda _: True):
        """Waits until `count` trainers have had such an event. Returns the last one of each."""

        def find():
            texts = [path.read_text() for path in (self.folder / "events").iterdir()]
            each = [map(json.loads, text.split("\n")[:-1]) for text in texts]
            fitting = [[one for one in own if one["event"] == name and where(one)] for own in each]
            found = [own[-1] for own in fitting if own]
            return len(found) >= count and sorted(found, key=lambda one: one["at"])

        return eventually(find, lambda: read_text(self.folder / "output"))

    def assert_ends(self, command, code=0):
        self.assertEqual(command.wait(), code, command)

    def assert_no_file_stays(self):
        self.assertEqual([*self.folder.glob("home/*"), *self.folder.glob("tmp/weightmesh*")], [])

    def test_the_tasks_of_a_node_share_its_gpus_and_cores(self):
        for gpus in "--gres=gpu:2", "--gpus-per-task=1":
            self.assert_ends(self.srun(f"-N2 -n4 -c2 {gpus}", f"{TRAIN} --steps=5"))
        names = "SLURMD_NODENAME", "CUDA_VISIBLE_DEVICES", "WEIGHTMESH_LOCAL_REPLICA"
        given = [each["environment"] for each in self.events("ready", 8)]
        shares = [(node, number, number) for node in "ab" for number in "01"]
        for step in given[:4], given[4:]:
            self.assertEqual(sorted(tuple(each[name] for name in names) for each in step), shares)
        threads = min(2, len(os.sched_getaffinity(0)))
        self.assertEqual({each["OMP_NUM_THREADS"] for each in given}, {str(threads)})
        self.assertEqual({each["replicas"] for each in self.events("mixed", 8)}, {4})
        self.assert_no_file_stays()

    def test_lightning_trains(self):
        command = self.srun("-N2 -n3", f"weightmesh run {EXAMPLES}/with_lightning.py")
        self.assert_ends(command)
        results = re.findall(r"^40 steps, test loss (\S+)$", command.output(), re.M)
        self.assertEqual(results, [results[0]] * 3)

    def test_a_signal_reaches_each_trainer_once_and_they_save_together(self):
        for turn, scancel in enumerate(["scancel --signal=USR1", "scancel"], 1):
            job = self.sbatch("-N2", f"{SRUN} {TRAIN} --save=model.npz")
            self.events("mixed", 2 * turn)
            self.slurm.ask(f"{scancel} {job}")
            self.assertEqual({each["signals"] for each in self.events("end", 2 * turn)}, {1})
            self.assertEqual({each["agreed"] for each in self.events("saved")}, {True})
            eventually(lambda job=job: not self.slurm.ask(f"squeue -h -j {job}"), str)
            self.assertNotRegex(read_text(self.folder / "output"), "the daemon (was|has) ended")
        self.assert_no_file_stays()

    def test_the_others_outlive_a_task_and_a_node(self):
        self.sbatch("-N3 -n4", f"{SRUN} {TRAIN} --steps-file=steps")
        self.events("mixed", 4)
        by_task = {each["environment"]["SLURM_PROCID"]: each for each in self.events("ready", 4)}
        self.assertEqual(by_task["3"]["environment"]["SLURMD_NODENAME"], "c")
        os.kill(by_task["0"]["pid"], signal.SIGKILL)
        self.slurm.cut_power(3)
        self.slurm.ask("scontrol update NodeName=c State=DOWN Reason=test")
        # Slurm would have ended them within WaitTime.
        step = self.events("mixed")[-1]["step"] + 300
        (self.folder / "draft").write_text(str(step))
        (self.folder / "draft").rename(self.folder / "steps")
        self.assertGreaterEqual(self.events("end", 2)[0]["step"], step)
        self.assertEqual(self.events("mixed")[-1]["replicas"], 2)

    def test_a_task_that_fails_before_the_start_ends_the_others(self):
        fails = f"{TRAIN} $([ $SLURM_PROCID = 2 ] && echo --fail-at=0)"
        lacks = f"weightmesh run $([ $SLURM_PROCID = 1 ] && echo no.py) {TRAIN.split(None, 2)[2]}"
        late = f"sleep $((6 * SLURM_PROCID)); {TRAIN} --no-such-option"
        for line, text in (
            (fails, "the trainer of task 2 on b has ended with exit code 1 before the run's start"),
            (lacks, r"task 1 on a has failed \(there is no script or program no.py"),
            (late, "the job has ended: the trainer of task 0 on a has ended with exit code 2"),
        ):
            command = self.srun("-N2 -n3", f"bash -c {shlex.quote(line)}")
            self.assertNotEqual(command.wait(), 0)
            command.says(text)
        self.assert_no_file_stays()

    def test_the_experiments_of_a_loop_share_nothing(self):
        # In turn, one task lingers after its training.
        lingers = "$([ $SLURM_PROCID = $((k % 2)) ] && echo --after=go-$k)"
        loop = f"for k in 1 2 3; do {TRAIN} --steps=10 --origin=$k {lingers}; done"
        command = self.srun("-N2", f"bash -c {shlex.quote(loop)}")
        for k in 1, 2, 3:
            self.events("end", 2 * k - 1)
            (self.folder / f"go-{k}").touch()
        self.assert_ends(command)
        entered = [(each["origin"], each["step"]) for each in self.events("entered", 6)]
        self.assertEqual(entered, [(k, 0) for k in (1, 1, 2, 2, 3, 3)])
        self.assert_no_file_stays()

    def test_a_task_that_repeats_its_line_comes_back(self):
        again = f"until {TRAIN} --steps-file=steps; do :; done"
        command = self.srun("-N2", f"bash -c {shlex.quote(again)}")
        for turn in range(2):
            self.events("mixed", 2 + turn)
            ready = self.events("ready", 2)
            pids = {each["environment"]["SLURM_PROCID"]: each["pid"] for each in ready}
            os.kill(pids[str(turn)], signal.SIGKILL)
        self.events("mixed", 4)
        (self.folder / "steps").write_text("1")
        self.assert_ends(command)
        entered = self.events("entered", 4)
        self.assertEqual(len({each["origin"] for each in entered}), 1)
        self.assertEqual([each["step"] > 0 for each in entered], [False, False, True, True])
        self.assert_no_file_stays()

    def test_a_batch_script_and_an_interactive_shell_are_no_tasks(self):
        line = f"{TRAIN} --steps=3"
        self.sbatch("-N2", line)
        self.events("end", 1)
        self.assertIn("write `srun weightmesh run`", read_text(self.folder / "output"))
        # This batch script inherits the variables of a step.
        nested = f"[ $SLURM_PROCID = 1 ] || sbatch --output=output --wrap={shlex.quote(line)}"
        self.assert_ends(self.srun("-n2", f"bash -c {shlex.quote(nested)}"))
        self.events("end", 2)
        (self.folder / "typed").write_text(f"{line}\nexit\n")
        shell = f"{SRUN} -n2 --pty bash --norc"
        self.assert_ends(self.slurm.start(f"script -qec {shlex.quote(shell)} /dev/null <typed"))
        given = [each["environment"] for each in self.events("ready", 3)]
        self.assertEqual([each.get("SLURM_STEP_NUM_TASKS") for each in given], [None, "2", "2"])
        self.assertEqual({each["WEIGHTMESH_REPLICAS_MIN"] for each in given}, {"1"})
        self.events("end", 3)


if __name__ == "__main__":
    unittest.main()
