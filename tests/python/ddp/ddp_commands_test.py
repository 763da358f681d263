"""Tests that existing torchrun, Slurm and accelerate commands work with `weightmesh run --ddp`.

Flags checks how torchrun's options are translated. Differences checks the warning about machines
that were started with different arguments. Jobs runs real launchers on loopback, also with a
command that calls torchrun itself. The *token* is the secret that admits a machine to a job.
"""

import io
import json
import os
import pathlib
import shlex
import socket
import sys
import tempfile
import unittest
from unittest import mock

from ddp.ddp_jobs import PLAIN, DdpTest
from launcher.launcher_test import TOKEN
from machine import needs
from torch.distributed.run import get_args_parser

from weightmesh.ddp.collectives.differences import Invocation
from weightmesh.launcher.arguments import command_line
from weightmesh.launcher.arguments.request import make_request

TORCHRUN = sys.executable, "-m", "torch.distributed.run"
ACCELERATE_CONFIG = """
fsdp_config:
  num_machines: 7
machine_rank: 0
main_process_ip: '127.0.0.9'  # the first machine
main_process_port: 29
max_restarts: null
num_machines: 3
rdzv_backend: static
"""


class Flags(unittest.TestCase):
    def request(self, line, token=TOKEN, **variables):
        with mock.patch("weightmesh.launcher.arguments.torchrun_flags.say") as self.said:
            options = command_line.parse(["run", "--ddp", *line.split()], "1")
            return make_request(options, {"WEIGHTMESH_TOKEN": token, **variables})

    def test_each_flag_of_torchrun_is_taken_with_at_most_one_line(self):
        for action in get_args_parser()._actions:
            if action.dest in ("help", "print_completion"):
                continue
            value = "0" if action.dest == "node_rank" else "1"
            if action.nargs == 0:
                value = ""
            script_index = 1 if action.dest == "module" else 0  # a module follows "-m"
            for flag in action.option_strings:
                with self.subTest(flag):
                    command = self.request(f"{flag} {value} train --tee 3").command
                    self.assertEqual(command[script_index:], ["train", "--tee", "3"])
                    self.assertLessEqual(self.said.call_count, 1)
        self.request("--tee 3 --log_dir logs a.py")
        self.assertIn("ignoring --log-dir, --tee, because", self.said.call_args[0][0])

    def write_config(self, name, text):
        """Writes a file into a new folder, in which accelerate also looks for its default one."""
        home = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(mock.patch.dict(os.environ, HF_HOME=home))
        (path := pathlib.Path(home, "accelerate", name)).parent.mkdir()
        path.write_text(text)
        return path

    def test_the_machines_meet_where_torchrun_would(self):
        settings = {"num_machines": 3, "main_process_ip": "127.0.0.9", "main_process_port": 29}
        as_json = self.write_config("job.json", json.dumps(settings))
        as_yaml = self.write_config("job.yaml", ACCELERATE_CONFIG)
        for line in (
            f"accelerate launch --config_file {as_yaml} --machine_rank {{}} a.py",
            f"--nnodes 3 accelerate launch --config-file={as_json} --machine_rank {{}} a.py",
            "python -u -m torch.distributed.run --nnodes 3 --node-rank {} "
            "--rdzv_endpoint 127.0.0.9:29 a.py",
            "--nnodes 3 --node_rank {} --master_addr 127.0.0.9 --master_port 29 a.py",
            "--nnodes=2:3 --node-rank={} --rdzv-endpoint=127.0.0.9:29 a.py",
            "/bin/torchrun --nnodes 3 --node-rank {} --rdzv_endpoint 127.0.0.9:29 a.py --nnodes 5",
            "accelerate launch --multi_gpu --num_machines 3 --machine_rank={} "
            "--main_process_ip 127.0.0.9 --main_process_port 29 a.py",
        ):
            with self.subTest(line):
                first, last = (self.request(line.format(k)) for k in (0, 2))
                self.assertEqual((first.replicas, first.port, first.members), (3, 29, []))
                self.assertEqual((last.ddp.node_rank, last.members), (2, [first.address]))
                with self.assertRaisesRegex(ValueError, "weightmesh token"):
                    self.request(line.format(2), token="")

    def test_the_variables_of_torchrun_stand_for_its_flags(self):
        job = {"PET_NNODES": "3", "PET_NPROC_PER_NODE": "2", "PET_NODE_RANK": "2", "PET_TEE": "3"}
        job.update(PET_MASTER_ADDR="127.0.0.9", PET_MASTER_PORT="29", PET_STANDALONE="0")
        self.enterContext(mock.patch.dict(os.environ, job))
        for line in "a.py", "torchrun a.py", "bash run.sh":
            last = self.request(line)
            self.assertEqual((last.ddp.node_rank, last.ddp.nproc_per_node), (2, "2"))
            self.assertEqual(list(map(str, last.members)), ["127.0.0.9:29"])
            self.said.assert_not_called()
        first = self.request("--node-rank 0 torchrun --nproc-per-node 4 a.py")
        self.assertEqual((first.replicas, first.port, first.ddp.nproc_per_node), (3, 29, "4"))
        os.environ["PET_NNODES"] = "many"
        with mock.patch("sys.stderr", io.StringIO()) as errors, self.assertRaises(SystemExit):
            self.request("a.py")
        self.assertIn("in the variable PET_NNODES: error", errors.getvalue())

    def test_with_c10d_all_machines_may_have_the_node_rank_0(self):
        flags = "--nnodes 2 --node_rank 0 --rdzv_backend c10d --rdzv_endpoint"
        for port, program in (32, ""), (33, "torchrun"):
            requests = [self.request(f"{program} {flags} 127.0.0.9:{port} a.py") for _ in "ab"]
            self.assertEqual([each.is_first for each in requests], [True, False])
            behind_nat = f"{program} {flags} 127.0.0.9:{port} --rdzv_conf is_host=1 a.py"
            self.assertTrue(self.request(behind_nat).is_first)

    def test_the_default_file_of_accelerate_counts(self):
        self.write_config("default_config.yaml", ACCELERATE_CONFIG.replace("rank: 0", "rank: 2"))
        last = self.request("accelerate launch a.py")
        self.assertEqual((last.ddp.node_rank, list(map(str, last.members))), (2, ["127.0.0.9:29"]))

    def test_with_c10d_one_file_of_accelerate_serves_all_machines(self):
        self.write_config("default_config.yaml", ACCELERATE_CONFIG.replace("static", "c10d"))
        requests = [self.request("accelerate launch --main_process_port 31 a.py") for _ in "ab"]
        self.assertEqual([each.is_first for each in requests], [True, False])

    def test_the_scheduler_and_our_own_flags_outrank_the_file_of_accelerate(self):
        for backend in "static", "c10d":
            self.write_config("default_config.yaml", ACCELERATE_CONFIG.replace("static", backend))
            task = {"SLURM_JOB_ID": "7", "SLURM_STEP_NUM_TASKS": "3", "SLURM_PROCID": "2"}
            self.assertEqual(self.request("accelerate launch a.py", **task).ddp.node_rank, 2)
            own = self.request("--node-rank 1 --master-addr b --master-port 5 accelerate launch a")
            self.assertEqual(list(map(str, own.members)), ["b:5"])

    def test_the_printed_line_does_not_repeat_the_first_machines_rank(self):
        joiner = self.request("--join a torchrun --nnodes 3 --node-rank 0 a.py")
        self.assertEqual((joiner.replicas, joiner.ddp.node_rank), (None, None))

    def test_a_command_for_one_machine_does_not_move_the_daemon(self):
        first = self.request("--nnodes 2 torchrun --master_addr localhost --master_port 29 a.py")
        self.assertEqual((first.replicas, first.address, first.port), (2, None, None))

    def test_the_tasks_of_slurm_need_no_token(self):
        task = {"SLURM_JOB_ID": "7", "SLURM_STEP_NUM_TASKS": "4", "SLURM_PROCID": "3"}
        request = self.request("--nnodes 4 --rdzv_endpoint head:29500 a.py", token="", **task)
        self.assertEqual((request.members, request.ddp.node_rank), ([], 3))


class Differences(unittest.TestCase):
    def test_they_are_named_without_values(self):
        def invocation(line, script=__file__, pytorch="2.9.0+cu128"):
            return Invocation([script, *line.split()], pytorch, salt=1)

        line = "secret --lr 1 --key secret=a -v --node_rank 0 hub.token=secret"
        first = invocation(line).summary
        self.assertNotIn("secret", json.dumps(first))
        for other, wanted in (
            (invocation("secret --key=secret=a -v --lr=1 --node_rank 3 hub.token=secret"), []),
            (invocation(line, pytorch="2.9.0+cu130"), []),
            (invocation(line.replace("secret", "other")), ["--key", "argument 1", "hub.token"]),
            (invocation(line.replace("-v", "")), ["arguments that it lacks"]),
            (invocation(line, PLAIN), ["the text of the script"]),
            (invocation(line, pytorch="2.8.0"), ["PyTorch (2.8.0 instead of 2.9.0)"]),
        ):
            self.assertEqual(other.differences_from(first), wanted)


class Jobs(DdpTest):
    def test_one_endpoint_for_all_machines_of_which_one_has_other_arguments(self):
        script = self.folder / "train.py"
        script.write_text("import torch.distributed as d; d.init_process_group('gloo')")
        line = "--nnodes=2", "--rdzv_backend=c10d", f"--rdzv_endpoint=127.0.0.1:{self.port}", script
        launches = [self.ddp(*line, f"--lr={k}", "--seed=1", WEIGHTMESH_TOKEN=TOKEN) for k in "12"]
        host = socket.gethostname()
        for launch in launches:
            self.assert_ends(launch, 0, f"1) differs from {host} (node rank 0) in --lr.")

    @needs("module:accelerate")
    def test_the_line_of_accelerate_needs_only_a_token(self):
        barrier = "echo >>begun; until [ $(wc -l <begun) = 4 ]; do sleep 0.1; done"
        (self.folder / "rank.sh").write_text(f'echo "$RANK of $WORLD_SIZE"; {barrier}')
        line = (
            "-m accelerate.commands.launch --multi_gpu --num_processes 4 --num_machines 2 "
            f"--main_process_ip 127.0.0.1 --main_process_port {self.port} --machine_rank {{}} "
            "--no_python sh rank.sh"
        )
        launches = [self.ddp(*line.format(k).split(), WEIGHTMESH_TOKEN=TOKEN) for k in range(2)]
        for k, launch in enumerate(launches):
            self.assert_ends(launch, 0)
            wanted = [f"{2 * k + local} of 4" for local in range(2)]
            self.assertEqual(sorted(launch.output().splitlines()), wanted)

    def test_a_command_starts_its_own_ranks_and_goes_on_afterwards(self):
        inner = shlex.join([*TORCHRUN, "--nproc_per_node=2", str(PLAIN), "evaluates"])
        (self.folder / "in").mkdir()
        (self.folder / "run.sh").write_text(f"cd in && MY_RANK=x {inner} && echo $RANK >>after")
        self.assert_ends(self.ddp("--local=2", "sh", "run.sh"), 0)
        names = "RANK", "LOCAL_RANK", "WORLD_SIZE", "MY_RANK"
        self.assertEqual([self.notes(3, "variables")[0][name] for name in names], list("314x"))
        self.assertLess(self.notes(0, "loss")[0], 0.01)
        self.assertEqual(self.assert_equal_on(range(4), "last"), [self.saved("in/last.pt")])
        self.assertEqual(sorted((self.folder / "in/after").read_text().split()), ["0", "1"])

    def test_the_command_gets_the_output_and_the_failure_of_its_ranks(self):
        rank = "sh", "-c", "echo $RANK; sleep 1; exit 7"
        inner = shlex.join([*TORCHRUN, "--nproc_per_node=2", "--no_python", *rank])
        (self.folder / "run.sh").write_text(f"{inner} >>log || echo failed >>log")
        self.assert_ends(self.ddp("--nproc-per-node=2", "sh", "run.sh"), 7)
        self.assertEqual(sorted((self.folder / "log").read_text().split()), ["0", "1", "failed"])

    def test_commands_that_hide_different_numbers_of_ranks_are_refused(self):
        inner = f"{shlex.join(TORCHRUN)} --nproc_per_node=$((RANK + 1)) {PLAIN} evaluates"
        self.assert_ends(self.ddp("--local=2", "sh", "-c", inner), 1, "each machine's --nproc-per")


if __name__ == "__main__":
    unittest.main()
