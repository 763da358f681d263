"""Tests Mesh with weights that are memory-mapped from a file, as from_pretrained leaves them.

Such tensors may be unaligned or read-only. Mesh must still average (*mix*) them, keep ties, views
and optimizers intact, and never change the file. MeshTest starts a real daemon, and its `train`
runs work(mesh, model) on one thread per replica.
"""

import mmap
import pathlib
import tempfile
import unittest
import warnings

import torch
import transformers
from meshes import MeshTest


def module(**tensors):
    return torch.nn.ParameterDict({name: torch.nn.Parameter(t) for name, t in tensors.items()})


def step(mesh, model):
    mesh.step()


class MappedWeights(MeshTest):
    def setUp(self):
        super().setUp()
        self.folder = self.new_folder()

    def expect_unchanged(self, file):
        before = file.read_bytes()
        self.addCleanup(lambda: self.assertTrue(file.read_bytes() == before, "the file changed"))

    def mapped(self, first, dtype=torch.float32, offset=1, access=mmap.ACCESS_COPY):
        """A 3 x 4 tensor that counts up from `first`, at byte `offset` of a new file."""
        file = pathlib.Path(tempfile.mkdtemp(dir=self.folder)) / "weights"
        values = (torch.arange(12) + first).to(dtype)
        file.write_bytes(bytes(offset) + values.view(torch.uint8).numpy().tobytes())
        self.expect_unchanged(file)
        with file.open("r+b") as opened:
            memory = mmap.mmap(opened.fileno(), 0, access=access)
        return torch.frombuffer(memory, dtype=dtype, offset=offset).view(3, 4)

    def assert_counts_from(self, tensor, first):
        self.assertEqual(tensor.flatten().tolist(), [first + k for k in range(12)])

    def test_unaligned_weights_of_each_precision_are_mixed(self):
        kinds = {"a": torch.float32, "b": torch.float16, "c": torch.bfloat16, "d": torch.float64}
        models = [module(**{n: self.mapped(k, kind) for n, kind in kinds.items()}) for k in (0, 2)]
        self.train(models, step, init="own")
        for name, kind in kinds.items():
            self.assert_counts_from(models[0][name], 1)
            self.assertEqual(models[0][name].dtype, kind)

    def test_an_earlier_optimizer_keeps_its_parameters_and_momentum(self):
        model = module(w=self.mapped(0))
        optimizer = torch.optim.SGD(model.parameters(), lr=1, momentum=1)
        model.w.sum().backward()
        optimizer.step()
        with self.mesh(model, "r0") as mesh:
            optimizer.step()
            mesh.step()
        self.assert_counts_from(model.w, -3)

    def test_ties_and_views_stay(self):
        def tied(values):
            model = module(w=values, same_memory=values)
            model["same_object"] = model.w
            model.register_buffer("column", values[1:, 2])
            return model

        model, other = tied(self.mapped(0)), tied(self.mapped(2))
        self.train([model, other], step, init="own")
        self.assert_counts_from(model.w, 1)
        self.assertIs(model.same_object, model.w)
        self.assertEqual(model.same_memory.data_ptr(), model.w.data_ptr())
        self.assertEqual(model.column.tolist(), [7, 11])

    def test_the_order_of_memory_stays(self):
        models = [module(w=self.mapped(0).t()), module(w=self.mapped(2).clone().t())]
        self.train(models, step, init="own")
        self.assert_counts_from(models[0].w.t(), 1)

    def test_statistics_are_mixed_and_the_rest_stays_mapped(self):
        models = [module(w=self.mapped(k), fixed=self.mapped(5, offset=k)) for k in (2, 0)]
        for k, model in enumerate(models):
            model.fixed.requires_grad_(False)
            model.register_buffer("running_mean", self.mapped(2 * k))
            model.register_buffer("table", self.mapped(2 * k))
        model = models[0]
        places = model.fixed.data_ptr(), model.table.data_ptr()
        self.train(models, step, init="own")
        self.assert_counts_from(model.running_mean, 1)
        self.assert_counts_from(model.table, 0)
        self.assertEqual((model.fixed.data_ptr(), model.table.data_ptr()), places)

    def test_frozen_parameters_of_a_read_only_file_are_mixed_on_request(self):
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # PyTorch warns of read-only memory
            models = [module(w=self.mapped(k, offset=0, access=mmap.ACCESS_READ)) for k in (0, 2)]
        self.train([model.requires_grad_(False) for model in models], step, init="own", frozen=True)
        self.assert_counts_from(models[0].w, 1)

    def test_unaligned_master_weights(self):
        models = [module(w=self.mapped(k).half()) for k in (0, 2)]
        masters = {model.w: self.mapped(2 * k) for k, model in enumerate(models)}
        self.train(models, step, init="own", master_weights=masters.get)
        self.assert_counts_from(masters[models[0].w], 1)

    def test_torch_load_keeps_its_file(self):
        models = []
        for k, flags in enumerate((mmap.MAP_PRIVATE, mmap.MAP_SHARED)):
            file = self.folder / f"{k}.pt"
            torch.save({"w": torch.arange(12.0) + 2 * k}, file)
            self.expect_unchanged(file)
            with torch.serialization.set_default_mmap_options(flags):
                models.append(module(**torch.load(file, mmap=True)))
        self.train(models, step, init="own")
        for model in models:
            self.assert_counts_from(model.w, 1)

    def test_memory_that_processes_share_stays_shared(self):
        model = module(w=torch.zeros(12)).share_memory()
        self.train([model], step)
        self.assertTrue(model.w.is_shared())

    def test_a_checkpoint_is_assigned_to_a_tied_model_later(self):
        models = [module(w=torch.zeros(3, 4)) for _ in range(2)]
        for model in models:
            model["x"] = model.w

        def work(mesh, model):
            for first in (0, 10):
                values = self.mapped(first + 2 * models.index(model))
                model.load_state_dict({"w": values, "x": values}, assign=True)
                mesh.step()

        self.train(models, work)
        self.assert_counts_from(models[0].w, 11)
        self.assert_counts_from(models[0].x, 11)

    def test_a_checkpoint_that_unties_weights_is_refused(self):
        model = module(w=torch.zeros(3, 4))
        model["x"] = model.w
        with self.mesh(model, "r0") as mesh:
            model.load_state_dict({"w": self.mapped(0), "x": self.mapped(0)}, assign=True)
            self.assertRaisesRegex(ValueError, r"has changed .*\(x\)", mesh.step)

    def test_data_is_replaced_later(self):
        models = [module(w=torch.zeros(3, 4)) for _ in range(2)]

        def work(mesh, model):
            model.w.data = self.mapped(2 * models.index(model), access=mmap.ACCESS_WRITE)
            mesh.step()

        self.train(models, work)
        self.assert_counts_from(models[0].w, 1)

    def test_from_pretrained(self):
        config = transformers.GPT2Config(n_positions=4, n_embd=4, n_layer=1, n_head=1)
        models = []
        for name in "ab":
            transformers.GPT2LMHeadModel(config).save_pretrained(self.folder / name)
            file = self.folder / name / "model.safetensors"
            # Older files have a header of any length. One more space makes this length odd.
            data = file.read_bytes()
            size = int.from_bytes(data[:8], "little")
            header, values = data[8 : 8 + size], data[8 + size :]
            file.write_bytes((size + 1).to_bytes(8, "little") + header + b" " + values)
            self.expect_unchanged(file)
            models.append(transformers.GPT2LMHeadModel.from_pretrained(file.parent))
        self.train(models, step)
        torch.testing.assert_close(models[0].state_dict(), models[1].state_dict(), rtol=0, atol=0)
        self.assertIs(models[1].lm_head.weight, models[1].transformer.wte.weight)


if __name__ == "__main__":
    unittest.main()
