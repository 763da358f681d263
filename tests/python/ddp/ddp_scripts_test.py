"""Tests what a torchrun script sees under `weightmesh run --ddp` while no machine fails.

Machines train apart between syncs, but each evaluation and save must see one common model. Scripts
that cannot be correct must be refused with the cause. Most cases run plain_scripts.py with real
launchers. A script records what it sees as *notes*, lines of JSON that the test reads. The *hooks*
are weightmesh's patches of PyTorch, which a sitecustomize module installs. The last two classes are
unit tests.
"""

import os
import re
import sys
import unittest
from unittest import mock

import torch
from ddp.ddp_jobs import PLAIN, DdpTest
from ddp.plain_scripts import digest
from launcher.launcher_test import python
from weightmesh.ddp.collectives import known_callers
from weightmesh.ddp.base import reports
from weightmesh.ddp.base.call_site import CallSite, Frame
from weightmesh.ddp.averaging.replica import Replica, RunConfig


class Scripts(DdpTest):
    def assert_evaluates_common_model(self, ranks, machines):
        """Checks the noted checksums: one per machine during training, and equal ones elsewhere."""
        self.assert_equal_on(ranks, "first")
        self.assertEqual(len({self.notes(rank, "apart")[0] for rank in ranks}), machines)
        self.assertLess(self.notes(0, "loss")[0], 0.01)
        self.assertEqual(len(self.assert_equal_on(ranks, "common")), 5)
        self.assertNotIn(b"weightmesh", (self.folder / "whole.pt").read_bytes())
        self.assertEqual([own == kept for own, kept in self.notes(0, "swapped")], [True, True])
        saved = digest(torch.load(self.folder / "last.pt").values())
        self.assertEqual(self.assert_equal_on(ranks, "last"), [saved])
        self.assertEqual(list(self.folder.glob("weightmesh-model*")), [])

    def test_two_machines_of_two_ranks(self):
        compiles = ["compiled"]
        scripts = "collectives", "large_collectives", "reductions", "adversaries", *compiles
        scripts += "compresses", "evaluates"
        cache = {"TORCHINDUCTOR_CACHE_DIR": str(self.folder / "compiler")}
        launch = self.ddp("--local=2", "--nproc-per-node=2", PLAIN, *scripts, **cache)
        for event in ("collectives", "adversaries", *compiles, "compressed"):
            self.await_note(launch, 0, event)
        self.assert_healthy(launch)
        ranks = range(4)
        names = "RANK", "LOCAL_RANK", "GROUP_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE"
        self.assertEqual([self.notes(2, "variables")[0][name] for name in names], list("20142"))
        self.assertEqual(self.assert_equal_on(ranks, "collectives"), [["gloo", 4, 2]])
        for rank in ranks:
            (unequal,) = self.notes(rank, "error")
            self.assertRegex(unequal, r"plain_scripts.py:\d+, but rank . calls all_reduce")
        self.assert_equal_on(ranks, "noise")
        self.assert_equal_on(ranks, "reductions")
        self.assert_equal_on(ranks, "adversaries")
        self.assert_equal_on(ranks, "compressed")
        for event in compiles:
            self.assertEqual([count for _, count in self.assert_equal_on(ranks, event)], [1, 2])
        self.assert_evaluates_common_model(ranks, 2)
        self.assert_nothing_stays()

    def test_a_module_runs_beside_daemons_of_a_cluster(self):
        first = self.start_daemon()
        path = f"{PLAIN.parent}:{self.environment()['PYTHONPATH']}"
        launches = [
            self.ddp(
                *(f"--socket={daemon.socket}", "--nnodes=2", "-m", PLAIN.stem),
                *("collectives", "large_collectives", "uneven", "evaluates"),
                WEIGHTMESH_RUN_ID="job",
                JOB_COMPLETION_INDEX=str(k),
                PYTHONPATH=path,
            )
            for k, daemon in enumerate([first, self.start_daemon(f"--seed={first.address}")])
        ]
        for launch in launches:
            self.assert_healthy(launch)
        self.assert_equal_on(range(2), "noise")
        self.assert_equal_on(range(2), "round")
        self.assert_equal_on(range(2), "uneven")
        self.assert_evaluates_common_model(range(2), 2)

    def test_large_collectives_outlive_a_failure_of_the_data_path(self):
        launch = self.ddp("--local=2", PLAIN, "loses_a_window")
        self.assert_ends(launch, 0, "the data path has failed: on rank 1, the test has closed it")
        slow = set(re.findall(r"(\w+) at \S+ sends its data through", launch.errors()))
        self.assertEqual(slow, {"all_reduce", "all_gather"})

    def test_what_cannot_be_right_is_refused_with_its_cause(self):
        self.assert_ends(self.ddp("--local=2", PLAIN, "wrong"), 0)
        causes = [
            *("trains without DistributedDataParallel", "reduces gradients", "reduces gradients"),
            *("Omit overlap_with_ddp", "rank 1 has another model"),
            *("send or recv", "Omit --ddp", "averaged no gradients", "gathers features"),
        ]
        refusals = self.assert_equal_on(range(2), "refusal")
        self.assertEqual(len(refusals), len(causes))
        for refusal, cause in zip(refusals, causes):
            self.assertIn(cause, refusal)
            self.assertRegex(refusal, r"\(plain_scripts.py:\d+\)")


class Starts(DdpTest):
    def test_a_pytorch_without_the_hooks_is_refused(self):
        (self.folder / "torch.py").write_text("__version__ = '3.0.0'")
        self.assert_ends(self.ddp(*python("import torch")), 1, "do not fit PyTorch 3.0.0")

    def test_a_script_that_escapes_the_hooks_does_not_wait_for_ever(self):
        dials = "import socket; socket.create_connection(('127.0.0.1', os.environ['MASTER_PORT']))"
        self.assert_ends(self.ddp(*python(f"{dials}; time.sleep(600)")), 1, "keep PYTHONPATH")

    def test_a_failure_before_the_start_ends_all(self):
        script = python("time.sleep(600) if os.environ['RANK'] != '3' else sys.exit(7)")
        launch = self.ddp("--local=2", "--nproc-per-node=2", *script)
        self.assert_ends(launch, 7, "local rank 1 has ended with exit code 7")
        self.assert_nothing_stays()

    def test_the_users_sitecustomize_still_runs(self):
        (self.folder / "sitecustomize.py").write_text("value = 5")
        path = f"{self.folder}:{self.environment()['PYTHONPATH']}"
        launch = self.ddp(*python("sys.exit(sys.modules['sitecustomize'].value)"), PYTHONPATH=path)
        self.assert_ends(launch, 5)

    def test_the_printed_line_and_slurms_tasks_get_their_ranks(self):
        script = self.folder / "rank.sh"
        script.write_text('echo "$RANK of $WORLD_SIZE"; sleep 2')
        words = "--nproc-per-node=2", "--address=127.0.0.1", "--port=0", "sh", script
        first = self.ddp("--nnodes=2", *words)
        launches = [first, self.weightmesh(*first.line_for_others()[1:])]
        task = {"SLURM_STEP_NUM_TASKS": "2", "SLURM_JOB_ID": str(os.getpid())}
        launches += [self.ddp(*words, SLURM_PROCID=k, HOME=str(self.folder), **task) for k in "01"]
        for k, launch in enumerate(launches):
            self.assert_ends(launch, 0, "no weights were shared")
            wanted = [f"{k % 2 * 2 + local} of 4" for local in range(2)]
            self.assertEqual(sorted(launch.output().splitlines()), wanted)

    def test_without_the_flag_nothing_is_patched_and_the_flag_is_named(self):
        script = self.folder / "train.py"
        script.write_text("import sys  # init_process_group\nprint(sys.meta_path, sys.path)")
        launch = self.launch(script)
        self.assert_ends(launch, 0, "trains alone. A torchrun script runs unchanged with")
        self.assertNotRegex(launch.output(), "sitecustomize|boot")

    def test_wrong_usage(self):
        for words, text in (
            (["--nproc-per-node=2", sys.executable], "add --ddp"),
            (["--master_addr=a", sys.executable], "add --ddp"),
            (["--ddp", "--nnodes=2", "--node-rank=1", sys.executable], "need --join"),
            (["--ddp", "--socket=x", sys.executable], "--socket needs --nnodes"),
        ):
            self.assert_ends(self.launch(*words), 2, text)


class KnownCallers(unittest.TestCase):
    def test_only_the_training_metrics_of_trl_are_estimated(self):
        gather, step = "accelerate/accelerator:gather", "transformers/trainer:training_step"
        sft = "trl/trainer/sft_trainer:compute_loss"
        for stack, is_estimated in (
            ([gather, sft, step], True),
            ([gather, "trl/trainer/dpo_trainer:_compute_loss", step], True),
            ([gather, sft, "transformers/trainer:prediction_step"], False),
            ([gather, "train:compute_loss", sft, step], False),
            (["train:forward", "accelerate/utils/operations:forward", sft, step], False),
            ([gather, "trl/trainer/kto_trainer:_compute_loss", step], False),
            ([gather, "trl/trainer/grpo_trainer:_calculate_rewards", step], False),
        ):
            site, places = CallSite(), (each.split(":") for each in stack)
            site.frames = tuple(Frame(f"/lib/{file}.py", 1, name) for file, name in places)
            self.assertEqual(known_callers.feeds_training_log(site), is_estimated, stack)


class Reports(unittest.TestCase):
    def test_only_a_place_that_costs_over_a_tenth_is_named(self):
        with mock.patch.object(reports, "log") as log, mock.patch.object(reports, "time") as clock:
            recorder = reports.Reports()
            clock.monotonic.return_value = 0
            recorder.on_training_start()
            recorder.on_wait("all_reduce at a.py:1", 6, cost=6)
            recorder.on_wait("barrier at a.py:2", 30, cost=4)  # it waits for a slow machine
            clock.monotonic.return_value = 50
            recorder.on_exit()
        log.assert_called_once()
        self.assertIn("all_reduce at a.py:1 has taken 12 %", log.call_args[0][0])

    def test_a_job_of_unknown_length_that_synced_too_rarely_is_told_so(self):
        # Fewer than 8 syncs in the 100 steps are too few. A length of 0 is unknown.
        for local_steps, length, lines in (40, 0, 1), (12, 0, 0), (40, 100, 0):
            config = RunConfig("run", founders=2, step_offset=0, length=length, is_joinable=False)
            replica = mock.Mock(steps=100, _first_step=0, local_steps=local_steps, config=config)
            with mock.patch("weightmesh.ddp.averaging.replica.log") as log:
                Replica.warn_of_rare_syncs(replica)
            self.assertEqual(log.call_count, lines)


if __name__ == "__main__":
    unittest.main()
