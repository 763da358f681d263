"""Tests Mesh.save(average=False), with which a replica saves without waiting for the others.

A run must be able to resume from such files, whether each replica has its own or all share one.

MeshTest starts a real daemon, and its `train` runs work(mesh, model) on one thread per replica.
Each replica adds its own amount in a step, so their weights differ when they save.
"""

import threading
import unittest

import numpy

from meshes import SECONDS_MAX, MeshTest, in_threads

STEPS = 7
# The ways to sync under which the tests run.
MODES = {
    "lockstep": {},
    "overlap": {"mode": "overlap"},
    "async": {"mode": "async", "wire": "bf16"},
    "local steps": {"local_steps": 3, "local_steps_from": 0},
    "streaming": {"local_steps": 4, "local_steps_from": 0, "fragments": 2, "wire": "mod4"},
}


def new_model():
    return {"w": numpy.zeros(4000, numpy.float32)}


class OwnCheckpoints(MeshTest):
    def train_and_save(self, paths, **options):
        """Returns the weights that each replica has saved. They save one after the other."""
        turn = threading.Barrier(len(paths), timeout=SECONDS_MAX)

        def work(mesh, model):
            own = int(mesh.replica_name[1])
            for _ in range(STEPS):
                mesh.step()
            model["w"] += (own + 1) / 1024
            before = model["w"].tolist()
            for saver in range(len(paths)):
                turn.wait()
                if saver == own:
                    self.assertFalse(mesh.save(paths[own], average=False))
            self.assertEqual(model["w"].tolist(), before)
            turn.wait()
            for _ in range(STEPS):
                mesh.step()
            self.assertEqual((mesh.status, mesh.steps), ("training", 2 * STEPS))
            return before

        return self.train([new_model() for _ in paths], work, **options)

    def resume(self, paths, **options):
        def work(k):
            model = new_model()
            with self.mesh(model, f"r{k}", replicas_min=2, resume=paths[k], **options) as mesh:
                found = model["w"].tolist()
                self.assertEqual(mesh.steps, STEPS)
                self.assertTrue(mesh.consensus())
                return found

        return in_threads(work, 0, 1)

    def test_each_replica_has_its_own_file(self):
        for mode, options in MODES.items():
            with self.subTest(mode):
                paths = [f"{self.new_folder()}/{k}.npz" for k in range(2)]
                saved = self.train_and_save(paths, run_id=mode, **options)
                for path, weights in zip(paths, saved):
                    with numpy.load(path) as file:
                        self.assertEqual((file["format"], file["model.w"].tolist()), (1, weights))
                self.assertEqual(self.resume(paths, run_id=f"{mode} 2", **options), [saved[0]] * 2)
                self.assertEqual(
                    self.resume(paths, run_id=f"{mode} 3", init="own", **options), saved
                )

    def test_all_replicas_name_one_file(self):
        paths = [f"{self.new_folder()}/last.npz"] * 2
        saved = self.train_and_save(paths)
        self.assertEqual(self.resume(paths, run_id="again"), [saved[1]] * 2)


if __name__ == "__main__":
    unittest.main()
