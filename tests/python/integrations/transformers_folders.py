"""Test cases for transformers Trainers that save their checkpoints into one output_dir.

SharedFolders is a mixin for the class in integrations_transformers_test.py, whose Trainer has its
best score at step 4.
"""

from unittest import mock

import transformers
from safetensors.torch import load_file

from integrations.frameworks import Latecomer, ScriptedMesh, flat

Trainer = transformers.Trainer


class SharedFolders:
    def test_in_one_folder_each_checkpoint_is_written_once_and_all_get_the_best(self):
        settings = {"eval_strategy": "steps", "eval_steps": 4, "save_steps": 4, "max_steps": 32}
        settings.update(
            load_best_model_at_end=True, metric_for_best_model="score", save_total_limit=1
        )
        folder, latecomer, save = self.new_folder(), Latecomer(after=5), Trainer._save_checkpoint

        def work(k):
            with mock.patch.object(
                Trainer, "_save_checkpoint", autospec=True, side_effect=save
            ) as saves:
                return self.fit(settings, k, latecomer=latecomer, folder=folder), saves.call_count

        found, saves = zip(*self.run_replicas(work, 3))
        self.assertEqual(
            (sum(saves), [path.name for path in folder.glob("[!.]*")]), (8, ["checkpoint-4"])
        )
        best = flat(load_file(folder / "checkpoint-4/model.safetensors"))
        for each in found:
            self.assertEqual(
                (each.weights, each.state.best_model_checkpoint), (best, f"{folder}/checkpoint-4")
            )

    def test_a_joiner_that_saves_first_keeps_the_best_checkpoint_of_the_folder(self):
        settings = {"eval_strategy": "steps", "eval_steps": 4, "save_steps": 4, "max_steps": 10}
        settings.update(metric_for_best_model="score", save_total_limit=2)
        folder, donor = self.new_folder(), ScriptedMesh()
        self.scripted(donor, settings, folder=folder)
        joiner = ScriptedMesh(joins=11, donor=donor, name="b")
        found = self.scripted(joiner, {**settings, "max_steps": 16}, folder=folder)
        self.assertEqual(found.saved, [4, 16])
        self.assertEqual(found.state.best_model_checkpoint, f"{folder}/checkpoint-4")

    def test_a_joiner_after_the_last_save_knows_the_best_checkpoint_of_the_folder(self):
        settings = {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "max_steps": 8}
        settings.update(metric_for_best_model="score", save_total_limit=1)
        folder, donor = self.new_folder(), ScriptedMesh()
        self.scripted(donor, settings, folder=folder)
        found = self.scripted(ScriptedMesh(joins=8, donor=donor, name="b"), settings, folder=folder)
        self.assertEqual(found.saved, [4])
        self.assertEqual(found.state.best_model_checkpoint, f"{folder}/checkpoint-4")

    def test_the_next_replica_writes_what_a_failed_one_has_begun(self):
        settings = {"save_steps": 12, "max_steps": 38}
        folder, fit = self.new_folder(), self.scripted

        class Other(transformers.TrainerCallback):
            def on_train_begin(unused, *more, **unused_too):
                with mock.patch.object(Trainer, "_save_rng_state", side_effect=[None, KeyError]):
                    self.assertRaises(
                        KeyError, fit, ScriptedMesh(name="b"), settings, folder=folder
                    )
                (folder / "checkpoint-12/model.safetensors").write_text("of the other")

        self.assertEqual(
            fit(ScriptedMesh(), settings, folder=folder, callbacks=[Other()]).saved,
            [12, 24, 36, 38],
        )
        self.assertEqual((folder / "checkpoint-12/model.safetensors").read_text(), "of the other")
        self.assertTrue((folder / "checkpoint-24/trainer_state.json").exists())
        fit(ScriptedMesh(), settings, folder=folder)  # a later job writes all again
        load_file(folder / "checkpoint-12/model.safetensors")

    def test_the_final_clean_up_spares_the_folder_from_which_the_run_has_resumed(self):
        settings = {"eval_strategy": "steps", "eval_steps": 4, "save_steps": 4, "max_steps": 12}
        settings.update(metric_for_best_model="score")
        old = self.scripted(ScriptedMesh(), settings).folder
        settings.update(max_steps=16, save_total_limit=1)
        found = self.scripted(ScriptedMesh(), settings, resume=old / "checkpoint-12")
        self.assertEqual(found.state.best_model_checkpoint, f"{old}/checkpoint-4")
        self.assertEqual(len(list(old.glob("checkpoint-*"))), 3)
