"""Tests `weightmesh run` with real daemons on loopback: joining, tokens, signals and clean-up.

The launcher, `weightmesh run`, starts a daemon and the user's trainers on one machine. It consists
of two processes, so that either can clean up if the other is killed. The *first* machine opens a
job, and prints the command (*line*) by which others join. That line names the file with the secret
*token*, from which the TLS certificates are derived.
A *cure* is the part of a message that says what to change.
Other test files reuse LauncherTest.
"""

import functools
import json
import os
import pathlib
import re
import signal
import socket
import ssl
import subprocess
import sys
import unittest
import urllib.request
from unittest import mock

from daemons import BUILD, DaemonTest
from launcher.launches import (
    TRAINER,
    Launch,
    eventually,
    lives,
    read_process,
    read_text,
    state_and_parent,
)

import weightmesh
from weightmesh._base import names as _names
from weightmesh.launcher.arguments import command_line
from weightmesh.launcher.trainers import trainers
from weightmesh.launcher.arguments.request import make_request

TOKEN = "5a" * 32
FIRST = "--replicas=2", "--address=127.0.0.1", "--port=0"
# The first lines of each inline trainer. tell() prints an event as JSON, for the test to read.
PRELUDE = """
import json, os, signal, subprocess, sys, time
def tell(event, **facts):
    os.write(1, json.dumps({"event": event, **facts}).encode() + b"\\n")
"""
TELLS_ENVIRONMENT = "tell('ready', **os.environ)"
# A trainer that is hard to end: it ignores SIGTERM, and has a child in another session.
STUBBORN = """
subprocess.Popen(["sleep", "600"], start_new_session=True)
signal.signal(signal.SIGTERM, signal.SIG_IGN)
tell("ready", pid=os.getpid())
time.sleep(600)
"""


def python(code):
    return sys.executable, "-c", PRELUDE + code


def default_signals():
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTSTP):  # the test may ignore them
        signal.signal(number, signal.SIG_DFL)


class LauncherTest(DaemonTest):
    def setUp(self):
        self.folder = self.new_folder()
        self.temporary = self.folder / "tmp"
        self.temporary.mkdir()

    @functools.cached_property
    def state(self):
        """The folder below which the first machine leaves the file with a new token."""
        return self.new_folder()

    def environment(self, **variables):
        return {
            **{k: v for k, v in os.environ.items() if not re.search("(?i)^SLURM|^RANK|_proxy$", k)},
            "PYTHONPATH": str(pathlib.Path(weightmesh.__file__).parents[1]),
            "PYTHONDONTWRITEBYTECODE": "1",
            "TMPDIR": str(self.temporary),
            "XDG_STATE_HOME": str(self.state),
            "WEIGHTMESH_PROGRAMS": str(BUILD / "bin"),
            **variables,
        }

    def weightmesh(self, *words, inside=(), before=(), cwd=None, spawn=subprocess.Popen, **more):
        """Runs `weightmesh`. `inside` goes before Python, and `before` ahead of `-m`."""
        command = *inside, sys.executable, *before, "-m", "weightmesh", *words
        options = {"env": self.environment(**more), "cwd": cwd, "preexec_fn": default_signals}
        launch = Launch(self.folder, command, spawn, **options)
        self.addCleanup(launch.kill)
        return launch

    def launch(self, *words, **variables):
        return self.weightmesh("run", *words, **variables)

    def assert_ends(self, launch, code, text=""):
        self.assertEqual(launch.wait(), code, launch)
        self.assertIn(text, launch.errors())
        self.assertNotIn("Traceback", launch.errors())

    def assert_nothing_stays(self, pids=()):
        def left():
            return [*filter(lives, pids), *self.temporary.iterdir()]

        eventually(lambda: not left(), left)

    def assert_one_model(self, launches, each=1):
        """Asserts that all launches, with `each` trainers apiece, end well with equal weights."""
        for launch in launches:
            self.assert_ends(launch, 0)
        ends = [end for launch in launches for end in launch.events("end", each)]
        self.assertTrue(all(end["agreed"] for end in ends), ends)
        for end in ends:
            self.assertAlmostEqual(end["weight"], ends[0]["weight"], delta=0.003)
        mixed = [event for launch in launches for event in launch.events("mixed", each)]
        self.assertEqual(len({event["name"] for event in mixed}), len(ends))
        self.assertEqual(len({event["run_id"] for event in mixed}), 1)
        self.assert_nothing_stays()


class Jobs(LauncherTest):
    def test_local_replicas_train_one_model(self):
        launch = self.launch("--local=2", TRAINER, 10)
        self.assert_one_model([launch], each=2)
        self.assertEqual(launch.errors().count("weightmesh.is_writer"), 1)

    def test_the_tasks_of_an_srun_train_one_model(self):
        home = self.folder / "home"
        home.mkdir()
        job = {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "2"}
        words = "--address=lo", "--port=0", TRAINER, 10
        tasks = [self.launch(*words, HOME=str(home), SLURM_PROCID=k, **job) for k in "10"]
        self.assert_one_model(tasks)
        self.assertEqual([task.errors().count("weightmesh.is_writer") for task in tasks], [0, 1])
        self.assertNotRegex(tasks[1].errors(), "[0-9a-f]{64}")  # others can read Slurm's output
        self.assertEqual(list(home.iterdir()), [])

    def test_the_usual_variables_of_a_cluster_do_no_harm(self):
        proxy = self.enterContext(socket.socket())  # it refuses every connection
        proxy.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{proxy.getsockname()[1]}"
        scratch = self.folder / ("scratch" * 20)
        scratch.mkdir()
        cluster = {f"{name}_proxy": url for name in ("grpc", "http", "https")}
        cluster.update(no_proxy="", TMPDIR=str(scratch), HOME="/nonexistent", LC_ALL="C")
        cluster.update(UCX_TLS="rc_x,cuda_ipc", UCX_NET_DEVICES="mlx5_9:1")
        first = self.launch(*FIRST, TRAINER, 10, **cluster)
        self.assert_one_model([first, self.weightmesh(*first.line_for_others()[1:], **cluster)])

    def test_a_task_without_a_shared_folder_names_the_cure(self):
        job = {"SLURM_STEP_NUM_TASKS": "2", "SLURM_PROCID": "1", "HOME": str(self.folder)}
        self.assert_ends(self.launch("--join-seconds=1", "true", **job), 1, "SHARED_FOLDER")

    def test_a_task_on_its_way_to_the_job_hears_that_the_first_has_failed(self):
        slow, go = self.new_folder(), self.folder / "go"
        (slow / "weightmeshctl").symlink_to(BUILD / "bin/weightmeshctl")
        waits = f"touch {slow}/called; until [ -e {go} ]; do sleep 0.05; done"
        (slow / "weightmeshd").write_text(f'#!/bin/sh\n{waits}\nexec {BUILD}/bin/weightmeshd "$@"')
        (slow / "weightmeshd").chmod(0o755)
        job = {"SLURM_STEP_NUM_TASKS": "2", "HOME": str(self.folder)}
        fails = f"until [ -e {slow}/called ]; do sleep 0.05; done; exit 3"
        words = "--address=lo", "--port=0", "sh", "-c", fails
        second = self.launch(*words, SLURM_PROCID="1", WEIGHTMESH_PROGRAMS=str(slow), **job)
        self.assert_ends(self.launch(*words, SLURM_PROCID="0", **job), 3)
        go.touch()
        self.assert_ends(second, 1, "the job has ended: the trainer of task 0")
        self.assertEqual(list(self.folder.glob(".weightmesh*")), [])
        self.assert_nothing_stays()

    def test_a_newcomer_joins_through_any_member_when_the_first_is_gone(self):
        first = self.launch(*FIRST, TRAINER)
        line = first.line_for_others()
        second = self.weightmesh(*line[1:])
        run_id = second.events("mixed")[0]["run_id"]
        first.kill()
        token = first.token()
        member = second.says(r"--join (\S+)\n")[1]
        third = self.launch(f"--join={token}@{member}", TRAINER)
        (mixed,) = third.events("mixed")
        self.assertEqual(mixed["run_id"], run_id)
        self.assertGreater(mixed["step"], 1)
        third.process.terminate()
        self.assert_ends(third, 128 + signal.SIGTERM)
        self.assertNotIn("attach refused", third.errors())

    def test_a_dead_daemon_starts_again(self):
        launch = self.launch("--local=2", TRAINER)
        launch.events("mixed", 2)
        dead = launch.daemon()
        launch.daemon_may_end = True
        os.kill(dead, signal.SIGKILL)
        launch.says("the daemon was ended by signal 9")
        launch.process.send_signal(signal.SIGUSR1)  # each trainer reports its next sync as "mixed"
        launch.events("mixed", 4)
        self.assertNotEqual(launch.daemon(), dead)

    def test_replicas_do_not_wait_for_one_that_has_failed_before_the_start(self):
        script = f'[ "$WEIGHTMESH_LOCAL_REPLICA" = 0 ] || exit 3; exec "{sys.executable}" "$0"'
        launch = self.launch("--local=2", "sh", "-c", script, TRAINER)
        self.assert_ends(launch, 3, "the others would wait forever")

    def test_replicas_train_on_when_one_fails_later(self):
        launch = self.launch("--local=3", TRAINER)
        launch.events("mixed", 3)
        os.kill(launch.events("ready", 3)[0]["pid"], signal.SIGKILL)
        launch.says(r"trainer \d was ended by signal 9")
        launch.process.send_signal(signal.SIGUSR1)
        launch.events("mixed", 5)
        launch.process.terminate()
        self.assert_ends(launch, 128 + signal.SIGKILL)
        self.assertNotIn("forever", launch.errors())


class Tokens(LauncherTest):
    def test_only_the_right_token_joins_and_nothing_shows_it(self):
        log = self.folder / "log"
        waits = python(TELLS_ENVIRONMENT + "; time.sleep(600)")
        options = f"--log-file={log}", "--daemon-option=--log-level=debug"
        first = self.launch(*FIRST, *options, *waits, WEIGHTMESH_TOKEN=TOKEN)
        member = first.says(r"--join (\S+) ")[1]

        wrong = self.launch(f"--join={'5b' + TOKEN[2:]}@{member}", "touch", self.folder / "ran")
        self.assert_ends(wrong, 1, "the token is refused")
        self.assertFalse((self.folder / "ran").exists())

        second = self.launch("--join", f"{TOKEN}@{member}", *waits)
        environments = [launch.events("ready")[0] for launch in (first, second)]
        for name in ("WEIGHTMESH_RUN_ID", "WEIGHTMESH_REPLICAS_MIN"):
            self.assertEqual(environments[0][name], environments[1][name])
        self.assertEqual(environments[1]["WEIGHTMESH_REPLICAS_MIN"], "2")

        page = first.says(r"(http://\S+) shows")[1]
        fetch = urllib.request.build_opener(urllib.request.ProxyHandler({})).open

        def get(path):
            with fetch(f"{page}/{path}") as answer:
                return answer.read().decode()

        eventually(lambda: len(json.loads(get("api/topology"))["nodes"]) == 2, log.read_text)
        shown = [get(path) for path in ("", "metrics", "api/config", "api/events", "api/links")]
        shown += [log.read_text(), first.errors(), second.errors(), str(environments)]
        shown += [read_process(launch.daemon(), "environ") for launch in (first, second)]
        shown += [read_process(p, "cmdline") for p in (second.process.pid, *second.descendants())]
        shown += map(read_text, self.temporary.rglob("*"))
        for text in shown:
            self.assertNotIn(TOKEN, text)
        self.assertIn("TLS: this daemon is peer", log.read_text())

    def test_the_daemon_itself_refuses_the_certificate_of_another_token(self):
        first = self.launch(*FIRST, "sleep", 600, WEIGHTMESH_TOKEN=TOKEN)
        member = first.says(r"--join (\S+) ")[1]

        def ctl(*words, given=""):
            command = [BUILD / "bin/weightmeshctl", *words]
            options = {"input": given, "cwd": self.folder, "capture_output": True, "text": True}
            return subprocess.run(command, **options)

        new = "certificates", "new", "--operator=me", "--secret-file=/proc/self/fd/0"
        trusted = self.folder / "authorities.pem"  # so that the caller does not refuse first
        for name, token, code in (("right", TOKEN, 0), ("wrong", "5b" * 32, 1)):
            self.assertEqual(ctl(*new, name, given=token).returncode, 0)
            own = self.folder / name / "operator/me"
            with trusted.open("a") as file:
                file.write((own / "authority.pem").read_text())
            asked = ctl(f"--daemon={member}", f"--tls={own}", f"--authority={trusted}", "topology")
            self.assertEqual(asked.returncode, code, asked.stderr)
        for damaged in ("", TOKEN[1:], TOKEN + "0", "x" + TOKEN[1:]):
            self.assertIn("64 hexadecimal digits", ctl(*new, "no", given=damaged).stderr)

    def test_a_token_in_a_file_lets_the_machines_start_in_any_order(self):
        file = self.folder / "token"
        self.assert_ends(self.weightmesh("token", file), 0)
        self.assertEqual(file.stat().st_mode & 0o777, 0o600)
        self.assert_ends(self.weightmesh("token", file), 1, "exists")
        with socket.socket() as kept:  # no other test gets this port
            kept.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            kept.bind(("127.0.0.1", 0))
            port = kept.getsockname()[1]
            second = self.launch(f"--token-file={file}", f"--join=127.0.0.1:{port}", TRAINER, 10)
            second.says("does not answer")
            first = self.launch(f"--token-file={file}", *FIRST, f"--port={port}", TRAINER, 10)
            self.assert_one_model([first, second])

    def test_a_secret_always_gives_the_same_authority_and_a_damaged_one_none(self):
        def certify(secret):
            command = [BUILD / "bin/weightmeshctl", "certificates", "new", self.folder / "tls"]
            command += ["--peer=a", "--secret-file=/dev/stdin"]
            return subprocess.run(command, input=secret, capture_output=True, text=True)

        good = "0aF3" * 16
        for secret in ("", good[1:], good[2:], good + "0", good[1:] + "g", good + " x"):
            self.assertIn("64 hexadecimal digits", certify(secret).stderr, secret)
        self.assertEqual(certify(good + "\r\n").returncode, 0)
        authority = ssl.PEM_cert_to_DER_cert(read_text(self.folder / "tls/peer/a/authority.pem"))
        self.assertIn(b"weightmesh authority e8c22a8929faa286", authority)

    def test_a_daemon_without_tls_is_named(self):
        launch = self.launch(f"--join={TOKEN}@{self.start_daemon().address}", "true")
        self.assert_ends(launch, 1, "does not use TLS")


class Ends(LauncherTest):
    def test_the_exit_code_is_the_trainers_and_its_children_end(self):
        log = self.folder / "log"
        code = "tell('ready', pid=subprocess.Popen(['sleep', '600'], start_new_session=True).pid)"
        launch = self.launch(f"--log-file={log}", *python(f"{code}; sys.exit(7)"))
        self.assert_ends(launch, 7)
        self.assertFalse(lives(launch.events("ready")[0]["pid"]))
        self.assertRegex(log.read_text(), "the replicas leave(.*\n)+.* stopped")
        self.assert_nothing_stays()

    def test_signals_reach_the_trainer_and_the_third_kills(self):
        launch = self.launch(
            *python(
                "for n in 1, 2, 10, 15: signal.signal(n, lambda n, _: tell('signal', number=n))\n"
                "tell('ready', pid=os.getpid()); time.sleep(600)"
            )
        )
        pid = launch.events("ready")[0]["pid"]
        launch.process.send_signal(signal.SIGTSTP)
        for each in (pid, launch.process.pid):
            eventually(lambda each=each: state_and_parent(each)[0] == "T", launch.__str__)
        launch.process.send_signal(signal.SIGCONT)
        sent = signal.SIGUSR1, signal.SIGINT, signal.SIGTERM
        for k, number in enumerate(sent, 1):
            launch.process.send_signal(number)
            told = launch.events("signal", k)
        self.assertEqual([event["number"] for event in told], list(sent))
        self.assertTrue(lives(launch.daemon()))
        launch.process.send_signal(signal.SIGHUP)
        self.assert_ends(launch, 128 + signal.SIGKILL)

    def test_ctrl_c_ends_the_wait_for_a_member(self):
        with socket.create_server(("127.0.0.1", 0)) as silent:
            launch = self.launch(f"--join={TOKEN}@127.0.0.1:{silent.getsockname()[1]}", "true")
            silent.settimeout(120)
            with silent.accept()[0]:
                launch.process.send_signal(signal.SIGINT)
                self.assert_ends(launch, 128 + signal.SIGINT)
        self.assert_nothing_stays()

    def test_nothing_stays_when_either_process_of_the_launcher_is_killed(self):
        launches = [self.launch(*python(STUBBORN)) for _ in range(2)]
        pids = []
        for k, launch in enumerate(launches):
            launch.events("ready")
            own = launch.process.pid, *launch.descendants()
            self.assertEqual(len(own), 5)  # two of the launcher, the daemon, the trainer, its child
            os.kill(own[k], signal.SIGKILL)
            pids += own
        self.assert_nothing_stays(pids)

    def test_when_both_are_killed_the_next_launch_removes_the_folder(self):
        launch = self.launch(*python("tell('ready'); time.sleep(600)"))
        launch.events("ready")
        pids = launch.process.pid, *launch.descendants()
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in reversed(pids[:2]):
                os.kill(pid, number)
        eventually(lambda: not any(map(lives, pids)), launch.__str__)
        self.assert_ends(self.launch("true"), 0)
        self.assert_nothing_stays()

    def test_failures_at_the_start_name_their_cause(self):
        self.assert_ends(self.launch("no.py"), 127, "there is no script or program no.py")
        self.assert_ends(self.launch("true", WEIGHTMESH_PROGRAMS="/no"), 1, "weightmesh[daemon]")
        self.assert_ends(self.launch("--daemon-option=--no", "true"), 1, "--no")
        with socket.create_server(("127.0.0.1", 0)) as taken:
            launch = self.launch(f"--port={taken.getsockname()[1]}", "true")
            self.assert_ends(launch, 1, "the port is in use")
        self.assert_nothing_stays()


class Requests(unittest.TestCase):
    def request(self, line, **environment):
        return make_request(command_line.parse(line.split(), "1"), environment)

    def test_wrong_lines_are_explained_without_the_token(self):
        for line, text in (
            ("", "the command is missing"),
            ("--join host:1 a.py", "needs the job's token"),
            (f"--join {TOKEN} a.py", "followed by @HOST:PORT"),
            (f"--join {TOKEN[1:]}@host a.py", "has 63 characters"),
            (f"--join {TOKEN}@host:65536 a.py", "a port from 1 to 65535"),
            (f"--join {TOKEN}@ a.py", "write HOST:PORT"),
            (f"--join {TOKEN}@host --token-file f a.py", "only one of them"),
            ("--token-file /no a.py", "cannot read the token in /no"),
            ("--replicas 2 --local 3 a.py", "counts the replicas of all machines"),
            ("--address host a.py", "add --replicas"),
        ):
            with self.subTest(line):
                with self.assertRaisesRegex(ValueError, text) as raised:
                    self.request(f"run {line}")
                self.assertNotIn(TOKEN[1:], str(raised.exception))

    def test_the_command_keeps_its_arguments(self):
        request = self.request(f"run --join {TOKEN}@a,[::1]:9 -- torchrun --local 2 -- x")
        self.assertEqual(request.command, ["torchrun", "--local", "2", "--", "x"])
        self.assertEqual(list(map(str, request.members)), ["a:7473", "[::1]:9"])

    def test_only_srun_makes_a_job_of_slurms_tasks(self):
        batch = {"SLURM_JOB_ID": "7", "SLURM_NTASKS": "4", "SLURM_PROCID": "0"}
        self.assertIsNone(self.request("run a.py", **batch).replicas)
        step = {**batch, "SLURM_STEP_NUM_TASKS": "4"}
        self.assertEqual(self.request("run --local 2 a.py", **step).replicas, 8)

    def test_local_trainers_share_the_gpus_and_get_ranks_only_on_request(self):
        def values(name, count, ranks=False):
            made = trainers.trainer_environments(
                {"CUDA_VISIBLE_DEVICES": "4,5,6,7"}, "m", count, ranks
            )
            return [environment.get(name) for environment in made]

        self.assertEqual(values("CUDA_VISIBLE_DEVICES", 2), ["4,6", "5,7"])
        self.assertEqual(values("CUDA_VISIBLE_DEVICES", 5), ["4", "5", "6", "7", "4"])
        self.assertEqual(values("CUDA_VISIBLE_DEVICES", 2, ranks=True), ["4,5,6,7"] * 2)
        self.assertEqual(values("RANK", 2), [None, None])
        self.assertEqual(values("RANK", 2, ranks=True), ["0", "1"])

    def test_a_wrong_number_of_replicas_in_the_environment_is_refused(self):
        for text in ("0", "-1", "two", str(2**32)):
            wrong = mock.patch.dict(os.environ, WEIGHTMESH_REPLICAS_MIN=text)
            with wrong, self.assertRaisesRegex(ValueError, "WEIGHTMESH_REPLICAS_MIN is"):
                _names.replicas_min()


if __name__ == "__main__":
    unittest.main()
