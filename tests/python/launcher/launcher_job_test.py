"""Tests a job of several machines that restart, fail, join too late, or begin the next job.

Each machine is a real `weightmesh run` on its own loopback address, with job_trainer.py. The
*first* machine opens the job, and the others join with its secret *token*. A machine's *line* is
its `weightmesh run` command. *Events* are the lines of JSON that the test's trainer prints; "mixed"
means that it has averaged with a peer. A *tunnel* carries calls to a daemon that cannot be dialed
directly.

`self.line(k)` is (--token-file, --replicas or --join, --address, --port), so [1:] omits the token.
The trainer waits for the file --before ahead of its training, and for --after ahead of its exit.
"""

import contextlib
import os
import pathlib
import re
import signal
import socket
import sys
import unittest

from launcher.jobs import JOB_IS_OVER, TRAINER, JobTest
from launcher.launches import Launch, eventually, read_process, state_and_parent
from machine import needs


class Restarts(JobTest):
    def test_each_machine_comes_back_with_its_own_line(self):
        launches = [self.start(k, replicas=1) for k in range(2)]
        for machine, beside in (0, 1), (1, 0):
            before = launches[beside].events("mixed", 5)[-1]
            launches[machine].kill()
            launches[machine] = self.start(machine, replicas=1)
            self.assert_goes_on(launches[machine], before)

    def test_a_machine_comes_back_although_the_one_in_its_line_is_gone(self):
        first, second, third = (self.start(k, replicas=3) for k in range(3))
        before = second.events("mixed", 5)[-1]
        first.kill()
        third.kill()
        self.assert_goes_on(self.start(2), before)

    def test_a_machine_that_was_stopped_has_not_finished(self):
        first, second = self.start(0, "--save", self.checkpoint), self.start(1)
        first.events("mixed", 5)
        first.process.terminate()
        self.assert_ends(first, 0)
        self.assert_goes_on(self.start(0), first.events("saved")[0])
        self.assertIsNone(second.process.poll())

    def test_a_start_with_a_new_token_says_that_the_earlier_job_calls(self):
        first, second = self.start(0), self.start(1)
        second.events("mixed")
        first.kill()
        without_token = self.launch(*self.line(0)[1:], TRAINER)
        without_token.says("a machine with another token is connecting to this port.* --token-file")

    def test_a_machine_that_waits_learns_that_the_job_starts_over(self):
        second = self.start(1)
        second.says("does not answer")
        first = self.start(0, options=["--start-over"])
        own, learned = (each.events("ready")[0]["environment"] for each in (first, second))
        self.assertEqual(own["WEIGHTMESH_JOB_START_OVER"], learned["WEIGHTMESH_JOB_START_OVER"])

    def test_a_failed_trainer_starts_again_and_joins(self):
        first = self.start(0)
        second = self.start(1, "--fail-at=10", options=["--max-restarts=1"])
        second.says("the trainer has ended with exit code 3; restart 1 of 1")
        second.events("entered", 2)
        self.assert_goes_on(second, first.events("mixed", 9)[8])
        os.kill(second.events("ready")[-1]["pid"], signal.SIGKILL)
        self.assert_ends(second, 128 + signal.SIGKILL)

    def test_trainers_that_all_fail_resume_together(self):
        files = f"--save={self.checkpoint}", f"--resume={self.checkpoint}"
        words = TRAINER, *files, "--save-at=5", "--fail-at=10", "--steps=20"
        for ranks in (), ("--ranks",):
            self.checkpoint.unlink(missing_ok=True)
            launch = self.launch("--local=2", "--max-restarts=1", *ranks, *words)
            self.assert_ends(launch, 0)
            self.assertEqual([each["step"] for each in launch.events("entered")], [0, 0, 5, 5])
            self.assertEqual([each["training"] for each in launch.events("saved")], [20, 20])


class Ends(JobTest):
    def test_a_machine_that_comes_as_the_job_ends_trains_nothing(self):
        steps, never = self.folder / "steps", self.folder / "never"
        first = self.start(0, "--steps-file", steps, "--after", self.folder / "go", replicas=1)
        loads = self.start(1, "--before", never)
        loads.events("ready")
        steps.write_text("5")
        first.events("left")
        waits = self.start(2, "--save", self.checkpoint)
        waits.says("does not begin from untrained weights")
        (self.folder / "go").touch()
        self.assert_ends(first, 0)
        for late in loads, waits:
            self.assertEqual(late.wait(), JOB_IS_OVER, late)
            late.says("^weightmesh: the job has ended")
        self.assertFalse(self.checkpoint.exists())
        after = self.start(3, options=["--join-seconds=1"])
        self.assert_ends(after, JOB_IS_OVER, "The job has ended, or has not begun")
        self.assertEqual(after.output(), "")

    def test_a_first_machine_that_has_missed_the_end_is_told_once(self):
        steps = self.folder / "steps"
        first, second = (self.start(k, "--steps-file", steps, replicas=1) for k in range(2))
        second.events("mixed")
        first.kill()
        second.events("alone")
        steps.write_text("1")
        second.says("waiting a few seconds")
        second.process.terminate()
        self.assert_ends(second, 0)
        told = self.start(0, "--steps=1", replicas=1)
        self.assert_ends(told, JOB_IS_OVER, "this machine has missed its end")
        self.assertEqual(told.output(), "")
        self.assertEqual(list(self.folder.glob("token*")), [self.token_file])

    def test_the_next_job_with_the_same_token_shares_nothing(self):
        for slow in range(2):
            go = self.folder / f"go-{slow}"
            words = "--steps=10", "--origin=1"
            lingering = *words, "--after", go  # this trainer exits only when `go` exists
            job = [self.start(k, *(lingering if k == slow else words)) for k in range(2)]
            self.assert_ends(job[1 - slow], 0)
            words = "--steps=10", "--origin=2"
            quick = self.start(1 - slow, *words)
            quick.says("waiting for the next" if slow == 0 else "starts when it has 2")
            go.touch()
            self.assert_ends(job[slow], 0)
            for launch in quick, self.start(slow, *words):
                self.assert_ends(launch, 0)
                (entered,) = launch.events("entered")
                self.assertEqual((entered["origin"], entered["step"]), (2, 0))

    def test_a_machine_with_a_new_host_name_waits_for_the_next_job(self):
        self.start(0, "--steps=10", "--after", self.folder / "never")
        self.assert_ends(self.start(1, "--steps=10"), 0)
        self.launch(*self.line(1), TRAINER, before=["-c", RENAMED]).says("waiting for the next")

    def test_the_others_wait_for_a_machine_that_fails_before_the_start(self):
        first, second = (self.start(k, "--steps=3", replicas=3) for k in range(2))
        self.assert_ends(self.start(2, "--fail-at=0"), 1, "has ended with exit code 1")
        for launch in first, second:
            launch.says(r"the trainer of \S+ has ended with exit code 1 .* This machine waits")
        for launch in first, second, self.start(2, "--steps=3"):
            self.assert_ends(launch, 0)

    def test_a_first_machine_that_fails_before_the_start_keeps_the_token_that_it_drew(self):
        go, line = self.folder / "go", (*self.line(0)[1:], TRAINER, "--steps=3")
        first = self.launch(*line, "--fail-at=0", f"--before={go}")
        second = self.launch(*first.join_options(), *self.line(1)[2:], TRAINER, "--steps=3")
        second.events("ready")
        go.touch()
        self.assert_ends(first, 1)
        second.says("This machine waits for it")
        for launch in self.launch(*line), second:
            self.assert_ends(launch, 0)
        self.assert_nothing_stays()

    def test_a_launch_ends_if_one_of_its_own_trainers_fails_before_the_start(self):
        script = 'exec "$@" --fail-at=$((WEIGHTMESH_LOCAL_REPLICA * 99))'
        launch = self.launch(
            *self.line(0, "--local=2"), "sh", "-c", script, "sh", sys.executable, TRAINER
        )
        self.assert_ends(launch, 1, "would wait forever")

    def test_machines_that_wait_in_different_runs_are_told(self):
        for k, launch in enumerate([self.start(k, f"--run-id=day-{k}") for k in range(2)]):
            launch.says(rf"waits in run day-{k}, but \S+ is in run day-{1 - k}")


class LostMachines(JobTest):
    def test_no_tunnel_stays_for_a_machine_that_could_not_be_dialed(self):
        first = self.start(0, replicas=1)
        first.events("ready")
        daemon = first.daemon()
        for machine, end in (1, Launch.kill), (2, lambda launch: launch.process.terminate()):
            with socket.socket() as closed:
                closed.bind((f"127.0.0.{machine + 1}", 0))
                told = "--address={}:{}".format(*closed.getsockname())
                hidden = self.start(machine, options=[told])
                hidden.events("mixed")
                self.assertTrue(tunnel_sockets(daemon))
                end(hidden)
                eventually(lambda: not tunnel_sockets(daemon), lambda: tunnel_sockets(daemon))


def tunnel_sockets(pid):
    own = set()
    for link in pathlib.Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            own.add(os.readlink(link))
    found = re.findall(r"(\d+) @weightmesh-tunnel", read_process(pid, "net/unix"))
    return [inode for inode in found if f"socket:[{inode}]" in own]


class BareRoot(JobTest):
    @needs("mounts")
    def test_localhost_needs_no_hosts_file(self):
        # Allow only the hosts file, so that no name server is asked in its place.
        (switch := self.folder / "nsswitch.conf").write_text("hosts: files\n")
        hide = (
            "[ ! -e /etc/hosts ] || mount --bind /dev/null /etc/hosts;"
            'mount --bind "$0" /etc/nsswitch.conf; exec "$@"'
        )
        inside = "unshare", "--mount", "sh", "-ec", hide, switch
        lines = ([word.replace("127.0.0.1", "localhost") for word in self.line(k)] for k in (0, 1))
        for launch in [self.launch(*line, TRAINER, "--steps=3", inside=inside) for line in lines]:
            self.assert_ends(launch, 0)
            self.assertNotIn("not found", launch.errors())


class Signals(JobTest):
    def test_a_signal_to_all_processes_reaches_each_trainer_once_and_spares_the_daemon(self):
        for number in signal.SIGTERM, signal.SIGUSR1:
            go = self.folder / f"go-{number}"
            words = "--local=2", TRAINER, f"--save={self.checkpoint}", f"--after={go}"
            launch = self.supervised(*words)
            launch.events("mixed", 4)
            launch.process.send_signal(number)
            self.assertEqual([each["agreed"] for each in launch.events("saved", 2)], [True] * 2)
            # The launcher passes signals on in order, so it has dealt with the first one then.
            outer = launch.descendants()[0]
            os.kill(outer, signal.SIGTSTP)
            trainer = launch.events("ready")[0]["pid"]
            eventually(lambda pid=trainer: "\nState:\tT" in read_process(pid, "status"), str)
            os.kill(outer, signal.SIGCONT)
            go.touch()
            self.assertEqual([each["signals"] for each in launch.events("end", 2)], [1, 1])
            self.assert_ends(launch, 0)

    def test_a_signal_to_both_processes_of_the_launcher_reaches_the_trainer(self):
        launch = self.launch(TRAINER)
        launch.events("entered")
        pids = launch.process.pid, launch.descendants()[0]
        self.start_process(["sh", "-c", 'kill "$@"', "sh", *map(str, pids)]).wait()
        self.assert_ends(launch, 128 + signal.SIGTERM)

    def test_a_job_goes_on_that_is_continued_as_soon_as_its_trainer_has_stopped(self):
        go = self.folder / "go"
        launch = self.launch(TRAINER, "--steps=1", f"--after={go}", before=["-c", STOPS_LATE])
        trainer = launch.events("ready")[0]["pid"]
        launch.process.send_signal(signal.SIGTSTP)
        eventually(lambda: state_and_parent(trainer)[0] == "T", launch.__str__)
        self.assertEqual(state_and_parent(launch.process.pid)[0], "T", "SIGCONT would be lost")
        launch.process.send_signal(signal.SIGCONT)
        go.touch()
        self.assert_ends(launch, 0)

    def supervised(self, *words):
        """Launches under a parent that signals all its descendants, as Slurm does."""
        return self.launch(*words, before=["-c", SUPERVISOR])


# Runs `-m weightmesh` under another host name, as each new container does.
RENAMED = """
import runpy, socket, sys
socket.gethostname = lambda: "another-container"
del sys.argv[:2]
runpy.run_module("weightmesh", run_name="__main__")
"""

# Runs the launcher as on a busy machine, where it may be delayed just before it stops itself.
STOPS_LATE = """
import os, runpy, sys, time
kill = os.kill
os.kill = lambda pid, number: time.sleep(pid == os.getpid()) or kill(pid, number)
del sys.argv[:2]
runpy.run_module("weightmesh", run_name="__main__")
"""

SUPERVISOR = """
import contextlib, os, signal, subprocess, sys
os.setsid()
def below(pid):
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError), open(f"/proc/{name}/status") as file:
            if f"\\nPPid:\\t{pid}\\n" in file.read():
                yield from (int(name), *below(name))
def pass_on(number, _):
    for pid in list(below(os.getpid())):
        os.kill(pid, number)
for number in signal.SIGTERM, signal.SIGUSR1:
    signal.signal(number, pass_on)
sys.exit(subprocess.call([sys.executable, *sys.argv[1:]]))
"""

if __name__ == "__main__":
    unittest.main()
