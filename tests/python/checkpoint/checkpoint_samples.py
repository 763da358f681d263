"""The sample models and state that the checkpoint tests save.

The files in FOLDER hold the same values. They are never regenerated, so they prove that
old checkpoints still load.
"""

import collections
import pathlib
import unittest

import numpy

import meshes  # noqa: F401
from weightmesh._storage.entries import Checkpoint
from weightmesh._base.model_version import ModelVersion

SAMPLES = pathlib.Path(__file__).parents[2] / "stored/samples"
FOLDER = SAMPLES / "2aa631ea"


def at_step(step, state, course=None, run_id="run"):
    return Checkpoint(ModelVersion(run_id, step, step), state, course)


def state_without_torch():
    return {
        "schedule": {
            "milestones": collections.Counter({numpy.int64(30): 1, 60: 2}),
            "rates": [numpy.float64(0.1), numpy.float32(0.5), 0.25, float("inf")],
            "betas": (0.9, (numpy.bool_(True), None)),
        },
        "other": collections.OrderedDict(
            arrays=(numpy.arange(6.0).reshape(2, 3).T, numpy.array([2**32 - 1], numpy.uint32)),
            odd_arrays=[numpy.array(1.5), numpy.zeros((0, 2), numpy.uint16), numpy.array([b"a"])],
            keys={1: numpy.ones(1), (2, "b"): {3}, frozenset([4]): b"\xff\x00"},
            window=collections.deque([1, 2j, numpy.complex64(3j)], maxlen=5),
            rest=[2**100, "é", range(3), pathlib.Path("a/b"), bytearray(b"c"), {}, []],
        ),
    }


def network(value=None, width=2):
    """Returns a small module. If `value` is given, all its tensors are filled with it."""
    import torch

    model = torch.nn.Sequential(torch.nn.Linear(2, width), torch.nn.BatchNorm1d(width))
    if value is not None:
        for tensor in model.state_dict().values():
            tensor.fill_(value)
    return model


def values(model):
    """The set of all numbers in a model."""
    weights = model if isinstance(model, dict) else model.state_dict()
    whole = [x.full_tensor() if hasattr(x, "full_tensor") else x for x in weights.values()]
    return {number for x in whole for number in x.flatten().tolist()}


def assert_same(found, wanted):
    """Asserts that two nested structures have equal values and equal types."""
    test = unittest.TestCase()
    test.assertIs(type(found), type(wanted))
    if isinstance(wanted, dict):
        assert_same(list(found.items()), list(wanted.items()))
    elif isinstance(wanted, (list, tuple, collections.deque)):
        test.assertEqual(len(found), len(wanted))
        test.assertEqual(getattr(found, "maxlen", 0), getattr(wanted, "maxlen", 0))
        for pair in zip(found, wanted):
            assert_same(*pair)
    elif hasattr(wanted, "placements"):
        test.assertEqual(found.placements, wanted.placements)
        assert_same(found.to_local(), wanted.to_local())
    elif hasattr(wanted, "shape"):
        test.assertEqual((found.dtype, found.shape), (wanted.dtype, wanted.shape))
        test.assertEqual(found.tolist(), wanted.tolist())
    else:
        test.assertEqual(found, wanted)
