"""Tests writing and reading checkpoint files of PyTorch modules, without a daemon.

Plain PyTorch must be able to load these files, and loading a foreign file must never run code.

Modules inherits the cases of checkpoint_file_test.py, and adds those that need PyTorch.
"""

import os
import pathlib
import subprocess
import sys
import tempfile
import unittest

from checkpoint import checkpoint_file_test
import numpy
import torch
from checkpoint.checkpoint_samples import assert_same, at_step, network, state_without_torch

from weightmesh._storage.format import read_checkpoint, write_checkpoint

torch.set_num_threads(1)


class MakesFolder:
    """Unpickling it creates a folder, which shows that a file's code has run."""

    def __init__(self, path):
        self.path = str(path)

    def __reduce__(self):
        return os.mkdir, (self.path,)


def state_with_torch():
    values = torch.ones(2), torch.Size([3]), torch.int8, torch.device("cpu")
    return {**state_without_torch(), "torch": {"x": values}}


class Modules(checkpoint_file_test.EitherKind, unittest.TestCase):
    model = staticmethod(network)
    state = staticmethod(state_with_torch)
    sample = "format_1.pt"

    def test_masks_and_bounds_may_be_infinite(self):
        def build(value):
            model = network(1)
            model.register_buffer("bounds", torch.tensor([-value, value]))
            model[0].weight.data[0, 0] = -value
            model[1].weight.requires_grad_(False).fill_(value)
            return model

        write_checkpoint(self.path, build(float("inf")), at_step(1, {}), since=0)
        read_checkpoint(self.path, model := build(0.0))
        assert_same(model.state_dict(), build(float("inf")).state_dict())

    def test_a_false_size_in_the_pickle_is_refused(self):
        petabytes = b"\x80\x04\x8e" + (1 << 55).to_bytes(8, "little")  # the opcode BINBYTES8
        self.write(1)
        self.rewrite(lambda name, content: petabytes if name.endswith("data.pkl") else content)
        self.assert_refused("damaged: .* claims a size")

    def test_plain_pytorch_resumes_from_it(self):
        model = network(3)
        optimizer = torch.optim.Adam(model.parameters(), lr=numpy.float64(0.5))
        model(torch.randn(4, 2)).sum().backward()
        optimizer.step()
        state = {"adam": optimizer.state_dict(), **state_without_torch()}
        write_checkpoint(self.path, model, at_step(3, state), since=0)
        found = torch.load(self.path)
        self.assertEqual([found[name] for name in ("format", "run_id", "step")], [1, "run", 3])
        assert_same(found["model"], model.state_dict())
        fresh = torch.optim.Adam(network().parameters())
        fresh.load_state_dict(found["state"]["adam"])
        self.assertEqual(fresh.param_groups[0]["lr"], 0.5)
        assert_same(fresh.state_dict()["state"][0], optimizer.state_dict()["state"][0])

    def test_ties_half_precision_and_extra_state(self):
        class Unusual(torch.nn.Module):
            def __init__(self, note):
                super().__init__()
                self.a = self.b = torch.nn.Parameter(torch.randn(3).bfloat16())
                self.normed = torch.nn.utils.spectral_norm(torch.nn.Linear(2, 2))
                self.note = note

            def get_extra_state(self):
                return self.note

            def set_extra_state(self, note):
                self.note = note

        saved, model = Unusual({numpy.int8(1)}), Unusual(None)
        address = model.a.data_ptr()
        write_checkpoint(self.path, saved, at_step(1, {}), since=0)
        read_checkpoint(self.path, model)
        assert_same(model.state_dict(), saved.state_dict())
        self.assertEqual((model.a.data_ptr(), model.b.data_ptr()), (address, address))

    def test_a_buffer_that_has_grown_comes_back(self):
        trained, fresh = torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)
        trained.register_buffer("queue", torch.arange(5.0))
        fresh.register_buffer("queue", torch.zeros(0))
        write_checkpoint(self.path, trained, at_step(3, {}), since=0)
        read_checkpoint(self.path, fresh)
        assert_same(fresh.state_dict(), trained.state_dict())

    def test_missing_and_extra_tensors_are_named(self):
        write_checkpoint(self.path, network(1)[:1], at_step(1, {}), since=0)
        self.assert_refused("another model: it lacks 1.weight")
        write_checkpoint(self.path, network(1).append(torch.nn.PReLU()), at_step(1, {}), since=0)
        self.assert_refused("another model: it has 2.weight")

    def test_other_files_of_pytorch_are_foreign_and_no_code_runs(self):
        trap = MakesFolder(self.folder / "ran")
        entries = {"format": 1, "run_id": "run", "step": 9, "model": network(9).state_dict()}
        for content in network(9).state_dict(), network(9), {**entries, "state": {"a": trap}}:
            torch.save(content, self.path)
            self.assert_refused("not a checkpoint")
            self.write(10)
        self.assertEqual(os.listdir(self.folder), ["model.pt"])

    def test_checksums_are_written_even_if_the_program_has_turned_them_off(self):
        torch.serialization.set_crc32_options(False)
        self.addCleanup(torch.serialization.set_crc32_options, True)
        self.write(1)
        self.assert_holds(1)


class Arrays(unittest.TestCase):
    def test_their_state_may_hold_tensors(self):
        path = self.enterContext(tempfile.TemporaryDirectory()) + "/model.npz"
        write_checkpoint(path, {}, at_step(1, state_with_torch()), since=0)
        assert_same(read_checkpoint(path, {}).state, state_with_torch())

    # PyTorch is installed here, so this test can show that it is not imported needlessly.
    def test_pytorch_is_not_imported(self):
        path = self.enterContext(tempfile.TemporaryDirectory()) + "/model.npz"
        script = (
            "import meshes, sys, checkpoint.checkpoint_samples as samples\n"
            "import weightmesh._storage.format as c\n"
            "rest = samples.at_step(1, samples.state_without_torch())\n"
            "c.write_checkpoint(sys.argv[1], {}, rest, 0)\n"
            "assert c.read_checkpoint(sys.argv[1], {}).version.step == 1\n"
            "assert 'torch' not in sys.modules"
        )
        tests = pathlib.Path(__file__).parents[1]
        subprocess.run([sys.executable, "-Bc", script, path], cwd=tests, check=True)


if __name__ == "__main__":
    unittest.main()
