"""Tests that jobs with a PyTorch module resume from the checkpoints of every earlier release."""

import unittest

import torch

from resuming import REVISIONS, ResumingTest
from stored_samples import copy_sample

import mesh_job

from weightmesh._base import regime as _regime


class Checkpoints(ResumingTest):
    def test_a_job_resumes_with_its_weights_its_step_its_optimizer_and_its_schedule(self):
        for sample in [f"{each}/auto.pt" for each in REVISIONS] + ["6522e8a5/fragments.pt"]:
            with self.subTest(sample):
                self.assert_resumes(sample)

    def test_the_end_of_the_warm_up_in_the_record_survives_a_resume(self):
        self.assertEqual(self.saved_again("6522e8a5/fragments.pt").course["warm_up"], 8)

    def test_the_regime_survives_a_resume(self):
        found = self.saved_again("4624cc8e/auto.pt").course["warm_up"]
        self.assertEqual(found, _regime.NUMBERS["pretraining"])

    def test_the_stored_settings_reveal_an_edit_of_the_script(self):
        for sample in "719d23ef/auto.pt", "4624cc8e/auto.pt":
            trainer = mesh_job.new_trainer(sample, seed=1)
            optimizer = trainer.state["optimizer"]
            optimizer.param_groups[0]["weight_decay"] = 0.5
            path = copy_sample(sample, self.new_folder())
            with self.subTest(sample), self.resume(trainer, "auto", path):
                stored = torch.load(path)["state"]["optimizer"]["param_groups"][0]
                self.assertEqual(stored["weight_decay"], 0.01)
                self.assertEqual(optimizer.param_groups[0]["weight_decay"], 0.5)


if __name__ == "__main__":
    unittest.main()
