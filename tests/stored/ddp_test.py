"""Tests the files that jobs under `weightmesh run --ddp` have left with earlier releases."""

import unittest

import torch

from stored_samples import SAMPLES, SCRIPTS, copy_sample, read_json

import ddp_job
from ddp.ddp_jobs import DdpTest

from weightmesh._base import regime as _regime
from weightmesh._storage.cancellation import Cancellation
from weightmesh.ddp.files.rescue_file import RescueFile
from weightmesh.ddp.files.save_record import SaveRecord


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

    def assert_resumes_on(self, ranks, sample, **variables):
        words = SCRIPTS / "ddp_job.py", 40
        for k in ranks:
            (self.folder / f"disk{k}").mkdir(exist_ok=True)
        launches = {
            k: self.ddp(
                *self.line(k, f"--node-rank={k}", replicas=len(ranks)),
                *words,
                cwd=self.folder / f"disk{k}",
                **variables,
            )
            for k in ranks
        }
        for k, launch in launches.items():
            self.assert_ends(launch, 0)
            began = read_json(self.folder / f"disk{k}/began.json")
            self.assertEqual(began, read_json(SAMPLES / f"{sample}.json"))
        (record_path,) = self.folder.glob("disk0/.weightmesh-saves-????????")
        last = SaveRecord.read(str(record_path)).saves[-1]
        self.assertEqual((last.step, last.course["warm_up"]), (40, _regime.NUMBERS["fine-tuning"]))

    def test_a_second_machines_copy_outlives_the_first_machine(self):
        copy_sample("8adabb08/backup", self.folder).rename(self.folder / "disk1")
        self.assert_resumes_on([0, 1], "8adabb08/backup")

    def test_a_checkpoint_on_a_volume_brings_its_step_and_regime_to_new_machines(self):
        volume = copy_sample("8adabb08/volume", self.folder)
        self.assert_resumes_on([0, 1], "8adabb08/volume", CHECKPOINT=str(volume / "last.pt"))

    def test_the_emergency_file_loads_into_the_model_and_outlives_the_next_one(self):
        sample = "719d23ef/weightmesh-model.pt"
        RescueFile(copy_sample(sample, self.folder)).write({}, step=1, cancellation=Cancellation())
        model = ddp_job.new_model()
        model.load_state_dict(torch.load(self.folder / "weightmesh-model.1.pt", weights_only=True))
        found = {name: tensor.tolist() for name, tensor in model.state_dict().items()}
        self.assertEqual(found, read_json(SAMPLES / f"{sample}.json"))


if __name__ == "__main__":
    unittest.main()
