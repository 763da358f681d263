"""Tests the files that jobs under `weightmesh run --ddp` have left with earlier releases."""

import unittest

import torch

from stored_samples import SAMPLES, SCRIPTS, copy_sample, read_json

import ddp_job
from ddp.ddp_jobs import DdpTest

from weightmesh import _regime
from weightmesh._checkpoint.cancellation import Cancellation
from weightmesh.ddp.rescue_file import RescueFile
from weightmesh.ddp.save_record import SaveRecord


class Files(DdpTest):
    def test_the_list_of_saves_brings_the_checkpoint_the_step_and_the_regime_to_all_machines(self):
        """The job had saved step 30 on its first machine, and the second disk is empty."""
        first_disk = copy_sample("4624cc8e/ddp", self.folder).rename(self.folder / "disk0")
        (record_path,) = first_disk.glob(".weightmesh-saves-*")
        job, saved = read_json(record_path)["job"], read_json(first_disk / "saved.json")
        self.assertEqual(saved["step"], 30)
        launches = [self.machine(k, SCRIPTS / "ddp_job.py", 40, count=2) for k in range(2)]
        for k, launch in enumerate(launches):
            self.assert_ends(launch, 0)
            self.assertEqual(read_json(self.folder / f"disk{k}/began.json"), saved)
        record = SaveRecord.read(str(record_path))
        self.assertEqual(record.job, job)
        self.assertEqual([save.step for save in record.saves], [10, 20, 30, 40])
        self.assertEqual(record.saves[-1].course["warm_up"], _regime.NUMBERS["pretraining"])

    def test_the_emergency_file_loads_into_the_model_and_outlives_the_next_one(self):
        sample = "719d23ef/weightmesh-model.pt"
        RescueFile(copy_sample(sample, self.folder)).write({}, step=1, cancellation=Cancellation())
        model = ddp_job.new_model()
        model.load_state_dict(torch.load(self.folder / "weightmesh-model.1.pt", weights_only=True))
        found = {name: tensor.tolist() for name, tensor in model.state_dict().items()}
        self.assertEqual(found, read_json(SAMPLES / f"{sample}.json"))


if __name__ == "__main__":
    unittest.main()
