"""Tests what a script gets under `weightmesh run --ddp` if it reads, copies or deletes weights."""

import unittest

from ddp.ddp_jobs import PLAIN, ForkingDdpTest
from ddp.differential.installed import HAS_FSDP2

READING = PLAIN.with_name("reading_scripts.py")


class Reads(ForkingDdpTest):
    def test_exports_masks_and_moving_averages_are_equal_on_all_ranks(self):
        names = ["exports", "exports_on_rank_0", "exports_after_updates_by_hand", "prunes"]
        names.append("evaluates_a_moving_average")
        names += "saves_a_moving_average_on_rank_0", "keeps_copies_that_differ_by_rank"
        names += "uses_a_teacher", "deletes_its_model", "ends_with_a_moving_average"
        launch = self.ddp("--local=2", "--nproc-per-node=2", *self.python, READING, *names)
        self.assert_healthy(launch)
        self.assertEqual(self.assert_equal_on(range(4), "ended"), names)
        self.assert_equal_on(range(4), "average")

    def assert_counts_each_update_once(self, script):
        self.assert_healthy(self.ddp("--local=3", *self.python, READING, script))
        self.assertEqual(self.assert_equal_on(range(3), "updates"), [[20, 20]])

    def test_rank_0_evaluates_a_moving_average_before_its_last_update(self):
        self.assert_counts_each_update_once("evaluates_the_average_before_its_last_update")

    def test_rank_0_evaluates_the_model_before_the_last_update_of_its_moving_average(self):
        self.assert_counts_each_update_once("evaluates_both_before_the_last_update")

    def assert_passes(self, script):
        for shape in ["--local=3"], ["--local=2", "--nproc-per-node=2"]:
            with self.subTest(shape):
                self.assert_healthy(self.ddp(*shape, *self.python, READING, script))

    def test_a_backup_gets_its_average_although_an_edit_has_been_evaluated_since(self):
        self.assert_passes("evaluates_an_edit_before_it_restores_a_backup")

    def test_it_also_does_if_the_other_ranks_have_gone_on(self):
        self.assert_passes("evaluates_an_edit_on_rank_0_while_the_others_go_on")

    def test_it_also_does_after_steps_without_an_update(self):
        self.assert_passes("computes_gradients_before_it_restores_a_backup")

    def test_an_edited_backup_gets_its_average_before_a_save(self):
        self.assert_passes("saves_an_edited_backup_on_rank_0")

    def test_swapped_weights_stay_as_they_are_although_a_part_equals_a_backup(self):
        script = *self.python, READING, "swaps_in_weights_with_one_old_parameter_on_rank_0"
        self.assert_healthy(self.ddp("--local=2", *script))

    def test_a_backup_gets_its_average_before_the_script_computes_weights_from_it(self):
        self.assert_passes("quantizes_a_backup_on_rank_0")

    def assert_fails_for_its_last_checkpoint(self, script, reason):
        launch = self.ddp("--local=2", "--nproc-per-node=2", *self.python, READING, script)
        self.assert_ends(launch, 1)
        self.assertRegex(launch.errors(), f"the last checkpoint lacks .*{reason}")

    def test_the_job_fails_if_the_rank_that_saves_it_last_cannot_repair_it(self):
        script = "saves_an_edited_backup_on_rank_1"
        self.assert_fails_for_its_last_checkpoint(script, "has restored a backup")

    def test_it_also_fails_if_that_save_comes_after_the_run(self):
        script = "saves_an_edited_backup_on_rank_1_after_the_run"
        self.assert_fails_for_its_last_checkpoint(script, "has restored a backup")

    def test_the_job_fails_if_it_keeps_weights_that_its_last_save_took_for_a_swap(self):
        script = *self.python, READING, "keeps_what_it_has_saved_as_a_swap"
        launch = self.ddp("--local=2", *script)
        self.assert_ends(launch, 1)
        self.assertRegex(launch.errors(), "the last checkpoint lacks .*has swapped in")

    def test_it_succeeds_if_they_were_a_swap_indeed(self):
        script = *self.python, READING, "takes_back_what_it_has_saved_as_a_swap"
        self.assert_ends(self.ddp("--local=2", *script), 0, "has swapped in")

    def test_an_edit_of_the_average_that_differs_between_machines_is_averaged(self):
        self.assert_passes("evaluates_before_and_after_a_lasting_edit")

    def test_a_usual_edit_of_the_average_is_averaged_although_a_machine_has_skipped_it(self):
        self.assert_passes("skips_the_last_decay_on_one_machine")

    def test_the_average_after_a_reset_waits_for_a_rank_that_has_yet_to_reset(self):
        script = *self.python, READING, "evaluates_on_rank_0_while_the_others_have_reset"
        self.assert_ends(self.ddp("--local=2", *script), 0, "rank 1 has already replaced")

    @unittest.skipUnless(HAS_FSDP2, "this PyTorch is too old")
    def test_they_also_work_with_fsdp2_and_compiled_code(self):
        names = "reads_within_compiled_code", "evaluates_a_sharded_moving_average"
        launch = self.ddp("--local=2", "--nproc-per-node=2", *self.python, READING, *names)
        self.assert_healthy(launch)

    @unittest.skipUnless(HAS_FSDP2, "this PyTorch is too old")
    def test_a_restored_shard_gets_its_average_while_another_shard_has_an_edit(self):
        script = *self.python, READING, "restores_one_shard_and_edits_another"
        self.assert_healthy(self.ddp("--local=2", "--nproc-per-node=2", *script))


if __name__ == "__main__":
    unittest.main()
