"""Tests rare script habits and injected faults under `weightmesh run --ddp`.

These are the cases that the generated scripts in differential/ do not cover. Most run a function of
unusual_scripts.py with real launchers, and check the exit code and the message. weightmesh averages
the machines' weights before a script evaluates or saves. A *backup* is a copy of the weights that
the script restores later, which must not undo such an average.
"""

import contextlib
import errno
import sys
import unittest
from unittest import mock

import torch
from ddp.ddp_jobs import PLAIN, RESCUED, DdpTest

from weightmesh.ddp.averaging import backups
from weightmesh.ddp.files import rescue_file
from weightmesh.ddp.collectives.module_sync import Fingerprint

UNUSUAL = PLAIN.with_name("unusual_scripts.py")


class Unusual(DdpTest):
    def test_rare_habits_are_right_in_a_python_without_the_package(self):
        names = ["updates_by_hand", "restores_on_one_machine", "broadcasts_its_weights"]
        names += "keeps_tensors_of_its_own", "writes_one_file_everywhere"
        names += "swaps_float64_everywhere", "restores_a_part_of_an_old_backup"
        names += "edits_an_old_backup", "swaps_everywhere_after_weight_noise"
        names += "evaluates_alone_with_weight_noise_and_a_clamp", "saves_each_ranks_position"
        # Keeps only the first entry of PYTHONPATH, the folder that installs the hooks.
        only_hooks = "sh", "-c", 'PYTHONPATH=${PYTHONPATH%%:*} exec "$@"', "-"
        self.assert_healthy(self.ddp("--local=3", *only_hooks, sys.executable, UNUSUAL, *names))
        self.assertEqual(self.assert_equal_on([0, 1], "ended"), names)
        self.assertEqual(list(self.folder.glob(".*.lock")), [])

    def test_the_check_of_an_average_covers_float64_up_to_the_digits_of_float32(self):
        weights = torch.linspace(-1, 1, 99, dtype=torch.float64)
        own = Fingerprint.of([weights])
        self.assertTrue(own.matches(Fingerprint.of([weights.float().double()])))
        self.assertFalse(own.matches(Fingerprint.of([weights + 1e-5])))

    def edit_an_old_backup_with_little_memory(self):
        """The average adds 10 to each weight. The script restores the old ones, and adds 1."""
        weights = [torch.ones(3, dtype=torch.bfloat16), torch.ones(2, 3).t(), torch.tensor(1.0)]
        restored = mock.Mock(has_mostly_old_elements=bool, outdated_parameters=list)
        watch = mock.Mock(parameters=weights, restored=lambda _: restored)
        averages = {id(each): each + 10 for each in weights}
        replica = mock.Mock(global_values=lambda some: [(x, averages[id(x)]) for x in some])
        kept = backups.Backups(watch, replica, local_rank=0)
        self.enterContext(mock.patch.object(backups, "check_room", side_effect=backups.NoRoom))
        self.enterContext(contextlib.chdir(self.folder))
        kept.before_average(statistics=())
        for each in weights:
            each += 1
        kept.redo_average(None)
        return weights

    def test_with_little_memory_the_disk_keeps_the_average_of_an_edited_backup(self):
        before = set(self.folder.iterdir())
        for each in self.edit_an_old_backup_with_little_memory():
            self.assertTrue((each == 12).all(), each)
        self.assertEqual(set(self.folder.iterdir()), before)

    def test_without_memory_and_disk_an_edited_backup_stops_the_job(self):
        full = OSError(errno.ENOSPC, "No space left")
        self.enterContext(mock.patch.object(backups.tempfile, "TemporaryFile", side_effect=full))
        refuse = self.enterContext(mock.patch.object(backups, "refuse"))
        self.edit_an_old_backup_with_little_memory()
        self.assertIn("neither memory nor disk", refuse.call_args.args[0])

    def test_an_emergency_file_that_fills_the_disk_fails_with_the_true_cause(self):
        def write(draft, data):
            if len(data) > 1000:
                raise OSError(errno.ENOSPC, "No space left")
            return len(data)

        self.enterContext(mock.patch.object(rescue_file.Draft, "write", write))
        self.enterContext(mock.patch.object(rescue_file, "local_folders", lambda: [self.folder]))
        file = rescue_file.RescueFile(self.folder / RESCUED)
        with self.assertRaisesRegex(RuntimeError, "No space left"):
            file.write({"weight": torch.ones(9999)}, 1, rescue_file.Cancellation())
        self.assertFalse((self.folder / RESCUED).exists())

    def test_ranks_evaluate_one_model_although_an_average_has_drawn_one_in_early(self):
        self.assert_ends(self.ddp("--local=2", UNUSUAL, "evaluates_while_rank_0_lags"), 0)
        self.assert_equal_on([0, 1], "evaluated")

    def test_a_restored_backup_gets_the_average_of_the_running_statistics_again(self):
        self.assert_healthy(self.ddp("--local=2", UNUSUAL, "restores_old_statistics"))
        self.assert_equal_on([0, 1], "evaluated")

    def test_a_backup_does_not_undo_an_average_that_has_been_repeated(self):
        script = UNUSUAL, "restores_one_backup_after_two_averages"
        self.assert_healthy(self.ddp("--local=2", "--nproc-per-node=2", *script))

    def test_a_rank_that_has_voted_for_an_average_is_never_taken_for_a_lagging_loop(self):
        options = "--local=3", "--regime=pretraining"
        self.assert_healthy(self.ddp(*options, UNUSUAL, "evaluates_twice_after_a_resume"))
        self.assert_equal_on([0, 1, 2], "evaluated")

    def test_a_last_save_without_an_average_fails_the_job(self):
        reasons = {"saves_an_early_copy": "copied them earlier", "waits_for_a_file": "not come"}
        reasons |= {"saves_on_a_thread": "another thread", "saves_beside_a_swap": "has swapped"}
        for name, reason in reasons.items():
            with self.subTest(name):
                launch = self.ddp("--local=2", "--nproc-per-node=2", UNUSUAL, name)
                self.assert_ends(launch, 1)
                self.assertRegex(launch.errors(), f"the last checkpoint lacks .*{reason}")
                (self.folder / RESCUED).unlink()

    def test_an_earlier_save_without_an_average_is_only_reported(self):
        names = "saves_an_early_copy", "saves_on_a_thread", "waits_for_a_file", "saves_properly"
        self.assert_ends(launch := self.ddp("--local=2", "--nproc-per-node=2", UNUSUAL, *names), 0)
        for reason in "copied them earlier", "another thread", "have not come":
            self.assertRegex(launch.errors(), rf"the save at unusual_scripts.py:\d+ .*{reason}")

    def test_an_average_that_all_ranks_miss_is_reported_although_the_step_has_had_one(self):
        for name in "saves_unrelated_swaps", "saves_swaps_in_turn":
            with self.subTest(name):
                launch = self.ddp("--local=2", UNUSUAL, name)
                self.assert_ends(launch, 0, "instead of the average, because rank 1 has swapped")

    def test_uneven_inputs_without_join_run_with_a_warning(self):
        self.assert_ends(self.ddp("--local=2", UNUSUAL, "has_uneven_inputs"), 0, "10 and 13 steps")
        self.assertEqual(self.assert_equal_on([0, 1], "last")[0][0], 3)

    def test_master_copies_are_refused(self):
        self.assert_ends(self.ddp("--local=2", UNUSUAL, "trains_master_copies"), 1, "master copies")
        self.assertFalse((self.folder / RESCUED).exists())

    def test_a_script_that_undoes_every_sync_is_stopped_on_all_ranks_and_its_model_is_saved(self):
        places = {"by_hand": 2, "beside_an_idle_optimizer": 1, "within_an_optimizer": 1}
        places["of_one_tensor"] = 1
        for place, ranks in places.items():
            with self.subTest(place):
                options = "--local=2", f"--nproc-per-node={ranks}"
                launch = self.ddp(*options, UNUSUAL, f"updates_copies_{place}")
                self.assert_ends(launch, 1)
                self.assertEqual(launch.errors().count("which undoes every sync"), 2 * ranks)
                (self.folder / RESCUED).unlink()

    def test_an_optimizer_with_an_iterate_of_its_own_is_refused_unless_the_machine_is_alone(self):
        self.assert_ends(self.ddp("--local=2", UNUSUAL, "trains_by_dual_averaging"), 1, "own state")
        self.assert_healthy(self.ddp("--local=1", UNUSUAL, "trains_by_dual_averaging"))

    def test_a_flat_buffer_of_the_parameters_learns_from_all_machines(self):
        self.assert_healthy(self.ddp("--local=2", UNUSUAL, "trains_a_flat_buffer"))
        self.assertLess(self.notes(0, "worst")[0], 0.01)

    def test_a_late_refusal_saves_the_average(self):
        self.assert_ends(self.ddp("--local=2", UNUSUAL, "is_refused_late"), 1, "send or recv")
        self.assertEqual(self.assert_equal_on([0, 1], "last"), [self.saved(RESCUED)])

    def test_different_checksums_at_the_exit_fail_the_job(self):
        launch = self.ddp("--local=2", UNUSUAL, "fails_to_average")
        self.assert_ends(launch, 1, "the last average has failed")
        self.assertEqual(torch.load(self.folder / RESCUED)["weight"].tolist(), [2, 1])

    def test_a_rank_that_dies_amid_a_large_gather_is_replaced_as_a_whole(self):
        launch = self.ddp("--local=3", "--keep-going", UNUSUAL, "dies_within_a_gather")
        self.assert_ends(launch, 9, "is an estimate without rank 1")
        self.assertEqual(self.assert_equal_on([0, 2], "gathered"), [[[1], [1], [3]]])


if __name__ == "__main__":
    unittest.main()
