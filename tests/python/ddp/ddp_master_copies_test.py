"""Which optimizers `--ddp` takes for holders of master copies."""

import unittest

import meshes  # noqa: F401
import torch
from weightmesh.ddp.script.master_copies import holds_master_copies
from weightmesh.ddp.script.models import Models


class Wrapper(torch.nn.Module):
    """Has what Models needs of DistributedDataParallel."""

    def __init__(self, dtype):
        super().__init__()
        layers = torch.nn.LayerNorm(16), torch.nn.Linear(16, 32), torch.nn.Linear(32, 4)
        self.module = torch.nn.Sequential(*layers).to(dtype)


def copies(tensors):
    return [each.detach().float().clone() for each in tensors]


def flat_copy(tensors, padding):
    return torch.cat([*(each.flatten() for each in copies(tensors)), torch.zeros(padding)])


def flat_buffer(tensors):
    """Makes the tensors views of one buffer."""
    buffer = torch.cat([each.detach().flatten() for each in tensors])
    for each, view in zip(tensors, buffer.split([each.numel() for each in tensors])):
        each.data = view.view_as(each)
    return buffer


class MasterCopies(unittest.TestCase):
    def assert_verdict(self, wanted, layouts):
        """A layout maps the model's parameters to the tensors of each optimizer."""
        for name, layout in layouts.items():
            for dtype in torch.float32, torch.bfloat16:
                torch.manual_seed(0)
                wrapper, models = Wrapper(dtype), Models()
                models.add(wrapper)
                groups = layout(list(wrapper.parameters()))
                optimizers = [torch.optim.SGD(tensors, 0.1) for tensors in groups]
                for optimizer, tensors in zip(optimizers, groups):
                    models.add_optimizer(optimizer)
                    for each in tensors:
                        each.grad = torch.ones_like(each)
                with self.subTest(name, dtype=dtype):
                    found = any(holds_master_copies(each, models) for each in optimizers)
                    self.assertEqual(found, wanted)

    def test_copies_are_found_in_any_layout(self):
        layouts = {
            "one for each parameter": lambda p: [copies(p)],
            "a flat buffer": lambda p: [[flat_copy(p, padding=0)]],
            "a padded buffer": lambda p: [[flat_copy(p, padding=64)]],
            "two optimizers": lambda p: [copies(p[:4]), copies(p[4:])],
            "for some parameters only": lambda p: [p[:2] + copies(p[2:])],
            "beside an ordinary optimizer": lambda p: [p[:4], copies(p[4:])],
            "beside another tensor": lambda p: [[*copies(p), torch.ones(1)]],
        }
        self.assert_verdict(True, layouts)

    def test_other_tensors_are_allowed(self):
        layouts = {
            "the parameters": lambda p: [p],
            "some parameters": lambda p: [p[4:]],
            "a second model that began as a copy": lambda p: [p, copies(p)],
            "an unrelated model": lambda p: [p[4:], [torch.randn(32, 16)]],
            "constants that equal a parameter": lambda p: [p[4:], [torch.ones(16)]],
            "a buffer that the parameters are views of": lambda p: [[flat_buffer(p)]],
        }
        self.assert_verdict(False, layouts)


if __name__ == "__main__":
    unittest.main()
