"""ResumingTest: resumes a job from a checkpoint that scripts/mesh_job.py has left."""

import pathlib

from stored_samples import SAMPLES, copy_sample, read_json

from meshes import MeshTest

import mesh_job
from weightmesh._storage.format import read_checkpoint

# The revisions of the releases 0.2 to 0.7.
REVISIONS = "860a97f", "6522e8a5", "9d42c733", "9dc736fb", "719d23ef", "4624cc8e"


class ResumingTest(MeshTest):
    """A sample is named as in "860a97f/auto.npz". Its stem is the method that the job used."""

    def resume(self, trainer, method, path):
        options = {"run_id": str(self.new_folder().name), **mesh_job.METHODS[method]}
        return self.mesh(trainer.model, "r", state=trainer.state, checkpoint=path, **options)

    def assert_resumes(self, sample, path=None, method=None):
        """Asserts that a new trainer gets all stored values, and trains on from there."""
        trainer = mesh_job.new_trainer(sample, seed=1)
        facts = read_json(SAMPLES / f"{sample}.json")
        self.assertNotEqual(trainer.facts(), facts)
        path = path or copy_sample(sample, self.new_folder())
        method = method or pathlib.Path(sample).stem
        with self.assertNoLogs("weightmesh", "WARNING"), self.resume(trainer, method, path) as mesh:
            self.assertEqual(mesh.steps, mesh_job.STEPS)
            self.assertEqual(trainer.facts(), facts)
            for _ in mesh.until(mesh_job.STEPS + 8):
                mesh.step(trainer.train(target=1))
        self.assertNotEqual(trainer.facts()["model"], facts["model"])
        self.assertEqual(read_checkpoint(path, trainer.model).version.step, mesh_job.STEPS + 8)

    def saved_again(self, sample):
        """Resumes from the sample, saves at once, and returns what the new checkpoint holds."""
        trainer, folder = mesh_job.new_trainer(sample, seed=1), self.new_folder()
        with self.resume(trainer, pathlib.Path(sample).stem, copy_sample(sample, folder)) as mesh:
            self.assertTrue(mesh.save(folder / "again"))
        return read_checkpoint(folder / "again", trainer.model)
