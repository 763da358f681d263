"""Tests that Mesh saves and stops a script which overwrites the syncs of a tensor, and no other."""

import threading
import time
import unittest

import torch

from meshes import MeshTest

torch.set_num_threads(1)

ENGINES = {}, {"mode": "overlap"}, {"local_steps": "auto"}, {"local_steps": 4}


class Overwriting(MeshTest):
    def run_pair(self, new_update, dtype, steps, options):
        """Each replica is drawn to a target of its own. Returns their errors, or None."""
        folder, has_failed = self.new_folder(), threading.Event()

        def work(mesh, model):
            draw = torch.Generator().manual_seed(int(mesh.replica_name[1]))
            table, update = model[1].weight, new_update(model[1].weight)
            target = torch.randn(table.shape, generator=draw)
            try:
                for _ in mesh.until(steps):
                    update(target)
                    time.sleep(0.002)
                    mesh.step()
                    if has_failed.is_set():
                        return None
            except RuntimeError as error:
                has_failed.set()
                return str(error)

        def new_model():
            torch.manual_seed(0)
            return torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Linear(8, 8)).to(dtype)

        self.path = folder / "model.pt"
        options = {"run_id": folder.name, "checkpoint": self.path, **options}
        return self.train([new_model(), new_model()], work, **options)

    def test_a_copy_of_one_tensor_ends_the_script_with_a_checkpoint(self):
        def new_update(table):
            kept = table.detach().float().clone()
            return lambda target: table.data.copy_(kept.lerp_(target, 0.002))

        for options in ENGINES:
            for dtype in torch.float32, torch.bfloat16:
                with self.subTest(options=options, dtype=dtype):
                    errors = self.run_pair(new_update, dtype, 1000, options)
                    self.assertRegex(next(filter(None, errors)), r"overwrites 1\.weight in each")
                    self.assertGreater(torch.load(self.path)["step"], 0)

    def test_training_that_pulls_each_sync_back_goes_on(self):
        def new_update(table):
            return lambda target: table.data.lerp_(target.to(table.dtype), 0.1)

        for options in ENGINES:
            for dtype in torch.float32, torch.bfloat16:
                with self.subTest(options=options, dtype=dtype):
                    self.assertEqual(self.run_pair(new_update, dtype, 300, options), [None] * 2)


if __name__ == "__main__":
    unittest.main()
