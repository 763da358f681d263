"""Tests how the launcher parses tokens, commands and Slurm's variables, and what it then prints.

Launches and Networks run real launchers. Gpus checks how a machine's GPUs are found and divided
among its trainers, and Slurm which variables a task's trainers get. The *token* is the secret that
admits a machine to a job. The *printed line* is the command that the first machine shows for the
others to join with.
"""

import codecs
import json
import os
import re
import secrets
import socket
import ssl
import subprocess
import unittest
from unittest import mock

from daemons import BUILD
from launcher.jobs import TRAINER, JobTest
from launcher.launcher_test import TELLS_ENVIRONMENT, TOKEN, python
from machine import needs

from weightmesh.launcher.arguments import command_line
from weightmesh.launcher.host.environments import trainer_environments
from weightmesh.launcher.node.repeats import RepeatFilter
from weightmesh.launcher.arguments.request import make_request
from weightmesh.launcher.host.slurm import SlurmTask


def request(line, **environment):
    return make_request(command_line.parse(line.split(), "1"), environment)


class Launches(JobTest):
    def test_a_token_is_read_as_editors_and_shells_leave_it(self):
        for content in (
            codecs.BOM_UTF8 + f"{TOKEN}\r\n".encode(),
            f"{TOKEN}\r\n".encode("utf-16"),
            f'"{TOKEN}"\n'.encode(),
            f"'{TOKEN}@host:1'".encode(),
        ):
            self.token_file.write_bytes(content)
            self.assertEqual(request(f"run --token-file {self.token_file} a").token.digits, TOKEN)
        self.assertEqual(request("run a", WEIGHTMESH_TOKEN=f'"{TOKEN}"').token.digits, TOKEN)
        self.assertEqual(str(request(f'run --join "{TOKEN}@a:1" a').members[0]), "a:1")

    def test_a_module_runs_with_its_arguments_also_by_the_printed_line(self):
        (self.folder / "package").mkdir()
        (self.folder / "package/__main__.py").write_text(python("tell('ready', words=sys.argv)")[2])
        words = "--local", "3", "--", "-m"
        options = "--replicas=1", "--address=127.0.0.1", "--port=0", "--max-restarts=2"
        launch = self.launch(*options, "-m", "package", *words, cwd=self.folder)
        self.assertEqual(launch.events("ready")[0]["words"][1:], list(words))
        self.assertEqual(
            launch.line_for_others()[6:], ["--max-restarts", "2", "-m", "package", *words]
        )

    def test_the_printed_line_hides_the_password_and_the_query_of_a_url(self):
        url = "https://user:hunter2@store.test/run.pt?signature=swordfish"
        options = "--replicas=1", "--address=127.0.0.1", "--port=0"
        launch = self.launch(*options, *python("tell('ready', words=sys.argv)"), url)
        self.assertEqual(launch.events("ready")[0]["words"][1:], [url])
        launch.says(r"fill in the \*\*\*")
        self.assertIn("https://***@store.test/run.pt?***", launch.errors())
        self.assertNotRegex(launch.errors(), "hunter2|swordfish")

    def test_the_printed_line_hides_the_values_of_secret_options(self):
        words = "--hub_token {0} --api-key={0} db.password={0} --pad_token eos --token true"
        options = "--replicas=1", "--address=127.0.0.1", "--port=0"
        launch = self.launch(*options, *python("pass"), *words.format("hunter2").split())
        launch.says("--pad_token eos --token true")
        self.assertIn("--hub_token '***' '--api-key=***' 'db.password=***'", launch.errors())
        self.assertNotIn("hunter2", launch.errors())

    def test_certificates_are_valid_whatever_the_clock_says(self):
        launch = self.launch(TRAINER)
        folder = launch.says(r"--tls=(\S+)/operator/user")[1]
        for name in "authority.pem", "certificate.pem":
            with open(f"{folder}/operator/user/{name}") as file:
                certificate = ssl.PEM_cert_to_DER_cert(file.read())
            self.assertRegex(certificate, b"(?s)700101000000Z..99991231235959Z")

    def test_status_shows_the_job_without_any_option(self):
        launches = [self.start(k, "--run-id=watched") for k in range(2)]
        for launch in launches:
            launch.events("mixed")
        status = self.weightmesh("status", TMPDIR=str(self.folder))
        self.assert_ends(status, 0)
        # Other tests may run jobs, too.
        jobs = [each for each in status.output().split("\n\n") if "run watched" in each]
        self.assertEqual(len(jobs), 2, status)
        self.assertRegex(jobs[0], r"2 machines\nrun watched: 2 replicas, step [1-9]\d*, .*\n")
        machine = rf"127.0.0.\d:{self.port} +{re.escape(socket.gethostname())} +[0-9a-f]{{8}}"
        self.assertRegex(jobs[0], rf"{machine} +\S+ +\d+ +stream, direct, encrypted")
        self.assertIn(launches[0].says(r"(http://\S+) shows")[1], status.output())

    def test_warnings_of_one_kind_become_one_line(self):
        repeats = RepeatFilter()
        deaths = [f"node {secrets.token_hex(16)} at 10.0.0.{k}:7473 is dead" for k in range(40)]
        shown = [each for each in (*deaths, "disk 1 is full") if repeats.is_first(each, 0)]
        self.assertEqual(shown, [deaths[0], "disk 1 is full"])
        lines = [list(repeats.take_due(now)) for now in (9, 10, 20)]
        self.assertEqual(lines, [[], [f"{deaths[-1]} (and 38 more of this kind)"], []])
        self.assertTrue(repeats.is_first(deaths[1], 21))

    def test_the_daemon_gets_the_site(self):
        launch = self.launch("--site=office", TRAINER)
        launch.events("entered")
        asked = launch.says("to ask the daemon: weightmeshctl (.*) topology")[1].split()
        command = BUILD / "bin/weightmeshctl", *asked, "--output=json", "topology"
        (replica,) = json.loads(subprocess.check_output(command))["replicas"]
        self.assertEqual(replica["info"]["site"], "office")
        self.assert_ends(self.launch("--site=a b", "true"), 1, 'site is "a b"; allowed')

    def test_what_all_local_trainers_say_is_said_once(self):
        code = (
            "import logging, weightmesh; say = logging.getLogger('weightmesh').warning\n"
            "k = os.environ['WEIGHTMESH_LOCAL_REPLICA']; say('replica %s is late', k)\n"
            "if k == '1': say('only one'); say('only one')"
        )
        launch = self.launch("--local=3", *python(code))
        self.assert_ends(launch, 0)
        self.assertEqual([launch.errors().count(text) for text in ("is late", "only one")], [1, 2])

    def test_a_silent_member_is_explained_by_what_was_found(self):
        silent = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        join = f"--join={TOKEN}@127.0.0.1:{silent.getsockname()[1]}"
        self.assert_ends(self.launch(join, "--join-seconds=1", "true"), 1, "is off or busy")

    def test_a_trainer_of_an_open_job_does_not_begin_alone_without_its_daemon(self):
        code = (
            "import numpy, weightmesh; weightmesh.Mesh({'w': numpy.zeros(9, 'f4')}, "
            "socket_path='/nonexistent', start_timeout_ms=300)"
        )
        launch = self.launch(*self.line(0, replicas=1), *python(code))
        self.assertEqual(launch.wait(), 1)
        launch.says("RuntimeError: the join did not end in time")


@needs("networks")
class Networks(JobTest):
    def in_network(self, setup, *words):
        """Starts the launcher in a new network namespace, after the shell commands `setup`."""
        link = "ip link set lo up; ip link add wire type veth; ip link set veth0 up"
        script = f'{link}; ip link set wire up; {setup}; exec "$@"'
        return self.launch(*words, inside=["unshare", "--net", "sh", "-ec", script, "sh"])

    def test_a_machine_with_only_ipv6_prints_its_address(self):
        setup = "ip address add 2001:db8::5/64 dev wire nodad"
        launch = self.in_network(setup, "--replicas=1", TRAINER)
        self.assertEqual(launch.join_options()[3], "[2001:db8::5]:7473")
        launch.says("can be reached only by machines with IPv6")
        launch.events("entered")
        join = f"--join={TOKEN}@192.0.2.1", "--join-seconds=1", "true"
        self.assert_ends(self.in_network(setup, *join), 1, "no address of its kind")

    def test_a_private_address_and_a_taken_port_are_named(self):
        setup = "ip address add 192.168.1.2/24 dev wire"
        other_job = f"{TRAINER} --before=/never"
        line = f"$0 -m weightmesh run --replicas=1 {other_job}"
        launch = self.in_network(setup, "--replicas=1", "sh", "-c", line, python("")[0])
        launch.says("192.168.1.2 is a private address.* --address")
        port = launch.says(r"port 7473 is in use, so this job uses port (\d+)")[1]
        launch.says(f"--join 192.168.1.2:{port} ")


@needs("program:cc")
class Gpus(JobTest):
    """The drivers and nvidia-smi are stand-ins in the test's folder."""

    CUDA = "int cuInit(int f) { return %s; } int cuDeviceGetCount(int* n) { *n = 3; return 0; }"

    def driver(self, name, code):
        command = "cc", "-shared", "-xc", "-", "-o", self.folder / name
        subprocess.run(command, input=code, text=True, check=True)

    def shares(self, name="CUDA_VISIBLE_DEVICES", listed="", **variables):
        """Returns two trainers' values of the variable `name`. nvidia-smi prints `listed`."""
        (self.folder / "nvidia-smi").write_text(f"#!/bin/sh\necho '{listed}'")
        (self.folder / "nvidia-smi").chmod(0o755)
        variables.update(PATH=str(self.folder), LD_LIBRARY_PATH=str(self.folder))
        with mock.patch.dict(os.environ, clear=True):
            self.last = self.launch("--local=2", *python(TELLS_ENVIRONMENT), **variables)
        self.assert_ends(self.last, 0)
        return {each.get(name) for each in self.last.events("ready", 2)}

    def test_the_driver_counts_them_and_may_crash(self):
        self.driver("libcuda.so.1", self.CUDA % 0)
        self.assertEqual(self.shares(), {"0,2", "1"})
        self.assertIn("trainer 0 has 0,2; trainer 1 has 1", self.last.errors())
        self.driver("libcuda.so.1", "int raise(int);" + self.CUDA % "raise(9)")
        self.assertEqual(self.shares(), {None})

    def test_rocm(self):
        self.driver("libcuda.so.1", self.CUDA % 100)  # CUDA_ERROR_NO_DEVICE
        self.driver("libamdhip64.so", "int hipGetDeviceCount(int* n) { *n = 2; return 0; }")
        self.assertEqual(self.shares(), {"0", "1"})
        self.assertEqual(self.shares("HIP_VISIBLE_DEVICES", HIP_VISIBLE_DEVICES="4,5"), {"4", "5"})

    def test_instances_of_mig_count_and_not_their_gpu(self):
        listed = "GPU 0: A100 (UUID: GPU-a)\n  MIG 1g.5gb  Device  0: (UUID: MIG-b)\n"
        listed += "GPU 1: A100 (UUID: GPU-c)"
        self.assertEqual(self.shares(listed=listed), {"MIG-b", "GPU-c"})


class Slurm(unittest.TestCase):
    # The second of the two tasks on a node with 16 cores and 4 GPUs.
    STEP = {
        "SLURM_STEP_NUM_TASKS": "7",
        "SLURM_NTASKS": "7",
        "SLURM_STEP_TASKS_PER_NODE": "3,2(x2)",
        "SLURM_PROCID": "4",
        "SLURM_NODEID": "1",
        "SLURM_LOCALID": "1",
        "SLURM_CPUS_ON_NODE": "16",
        "SLURM_GPUS_ON_NODE": "4",
        "CUDA_VISIBLE_DEVICES": "0,1,2,3",
    }

    def values(self, name, count=1, **changes):
        common = {**self.STEP, **changes}
        with mock.patch.object(os, "sched_getaffinity", lambda _: range(64)):
            task = SlurmTask.find(common)
            made = trainer_environments(common, "m", count, ranks=False, task=task)
        return [environment.get(name) for environment in made]

    def test_the_tasks_of_a_node_share_what_slurm_has_not_divided(self):
        gpus = "CUDA_VISIBLE_DEVICES"
        self.assertEqual(self.values(gpus), ["1,3"])
        self.assertEqual(self.values("SLURM_LOCALID"), ["0"])
        self.assertEqual(self.values(gpus, 2), ["1", "3"])
        self.assertEqual(self.values(gpus, CUDA_VISIBLE_DEVICES="2,3"), ["2,3"])
        self.assertEqual(self.values("WEIGHTMESH_LOCAL_REPLICA", 2), ["2", "3"])
        self.assertEqual(self.values("OMP_NUM_THREADS", 2), ["4", "4"])
        self.assertEqual(self.values("OMP_NUM_THREADS", SLURM_CPUS_PER_TASK="3"), ["3"])

    def test_torchrun_waits_as_long_for_a_checkpoint_as_the_launcher(self):
        name = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"
        self.assertEqual(self.values(name) + self.values(name, **{name: "9"}), ["120", "9"])

    def test_accelerate_does_not_see_the_tasks_of_pmi(self):
        self.assertEqual(self.values("PMI_SIZE", PMI_SIZE="7"), [None])

    def test_a_task_that_joins_another_job_gets_its_share_too(self):
        joins = request(f"run --join {TOKEN}@host a.py", **self.STEP)
        self.assertEqual((joins.slurm, joins.task.count_on_node), (None, 2))

    def test_an_interactive_shell_is_no_task(self):
        shell = {**self.STEP, "SLURM_PROCID": "0", "SLURM_PTY_PORT": "1"}
        self.assertIsNone(SlurmTask.find({**shell, "SLURM_TASK_PID": "1"}))
        self.assertIsNotNone(SlurmTask.find({**shell, "SLURM_TASK_PID": str(os.getpid())}))


if __name__ == "__main__":
    unittest.main()
