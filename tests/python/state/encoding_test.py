"""Tests the encoding of `state` for other replicas.

Whatever a checkpoint can hold must also reach a joiner, and a peer's bytes must never run code.

`state` holds the optimizer and other objects, which are encoded without pickle. Small values travel
as JSON in the *blob*, a short record that each replica keeps ready for joiners. Large ones need a
separate *transfer*. Each object in `state` is a *part*.
"""

import collections
import json
import pathlib
import pickle
import unittest

import numpy
import torch

from checkpoint.checkpoint_samples import assert_same, state_without_torch
from meshes import MeshTest
from model.pitfalls_test import Holder

from weightmesh._values.encoding import decode, encode

torch.set_num_threads(1)


def through_json(value):
    return decode(json.loads(json.dumps(encode(value, "value"))))


class Texts(unittest.TestCase):
    def test_the_types_of_earlier_blobs_have_their_form(self):
        value = {
            "a": [1, (2.5, None), {3}, b"\xff"],
            4: collections.Counter({5: 6}),
            "b": (torch.tensor([7]), numpy.array([8], numpy.uint32)),
        }
        first = ["list", [1, ["tuple", [2.5, None]], ["set", [3]], ["bytes", [255]]]]
        last = ["tuple", [["tensor", [7], "torch.int64"], ["array", [8], "uint32"]]]
        text = ["dict", [["a", first], [4, ["counter", [[5, 6]]]], ["b", last]]]
        self.assertEqual(encode(value, "value"), text)
        assert_same(decode(text), value)

    def test_small_values_keep_their_types(self):
        value = state_without_torch()
        del value["other"]["odd_arrays"][1:]  # these need a transfer
        value["torch"] = torch.Size([1, 2]), torch.float16, torch.device("cpu"), torch.tensor(1.5)
        assert_same(through_json(value), value)

    def test_texts_that_name_code_or_memory_are_refused(self):
        indices, values = ["tensor", [[9]], "torch.int64"], ["tensor", [1.0], "torch.float32"]
        for text in (
            ["eval", "1"],
            ["made", "1", "eval"],
            ["made", "torch.load", "torch.dtype"],
            ["tensor", [1], "torch.load"],
            ["sparse", indices, values, [3]],
        ):
            with self.subTest(text), self.assertRaises((ValueError, KeyError, RuntimeError)):
                decode(text)


class Joins(MeshTest):
    def join(self, given, changes):
        """Changes the parts after the first step, and returns what a joiner then receives."""
        received = {name: Holder(own=True) for name in given}
        self.first = self.mesh(torch.nn.Linear(2, 2), "first", state=given)
        self.addCleanup(self.first.leave)
        self.first.step()
        for name, change in changes.items():
            given[name].state.update(change)
        for _ in range(2):  # these renew the blob
            self.first.step()
        with self.meanwhile(self.first.step):
            self.mesh(torch.nn.Linear(2, 2), "late", state=received).leave()
        return {name: part.state for name, part in received.items()}

    def test_parts_that_gain_other_types_reach_a_joiner_and_a_checkpoint(self):
        given = {"small": Holder(), "large": Holder(x=torch.arange(50_000.0))}
        changes = {"small": {"window": collections.deque([1], 3)}, "large": state_without_torch()}
        received = self.join(given, changes)
        wanted = {name: part.state for name, part in given.items()}
        assert_same(received, wanted)
        path, resumed = self.new_folder() / "last.pt", {name: Holder() for name in given}
        self.first.save(path)
        self.mesh(torch.nn.Linear(2, 2), "r", run_id="again", state=resumed, resume=path).leave()
        assert_same({name: part.state for name, part in resumed.items()}, wanted)

    def test_a_sparse_momentum_reaches_a_joiner(self):
        few, many = torch.eye(3).to_sparse(), torch.ones(200, 200).to_sparse()
        given = {"few": Holder(), "many": Holder()}
        received = self.join(given, {"few": {"x": few}, "many": {"x": many}})
        torch.testing.assert_close(received, {"few": {"x": few}, "many": {"x": many}})

    def test_what_cannot_travel_is_told_and_never_silently_left_out_of_a_checkpoint(self):
        given = {"small": Holder(), "large": Holder(x=torch.zeros(50_000)), "good": Holder(n=1)}
        with self.assertLogs("weightmesh") as logged:
            received = self.join(given, {"small": {"odd": object()}, "large": {"odd": object()}})
        own = {"own": True}
        self.assertEqual(received, {"small": own, "large": own, "good": {"n": 1}})
        self.assertEqual(sum("['odd'], which is a object" in line for line in logged.output), 2)
        path = self.new_folder() / "last.pt"
        for _ in range(2):
            with self.assertLogs("weightmesh", "ERROR") as logged:
                self.first.save(path)
            self.assertEqual(len(logged.output), 2)
            for name, line in zip(("small", "large"), logged.output):
                self.assertRegex(line, rf"lacks state\['{name}'\].*\['odd'\], which is a object")
        self.assertEqual(torch.load(path)["state"], {"good": {"n": 1}})
        del given["small"].state["odd"], given["large"].state["odd"]
        self.first.save(path)
        self.assertEqual(list(torch.load(path)["state"]), ["small", "large", "good"])

    def test_a_part_that_only_a_checkpoint_can_hold_is_accepted(self):
        state = {"q": Holder(x=torch.quantize_per_tensor(torch.ones(3), 0.5, 0, torch.qint8))}
        with self.assertLogs("weightmesh") as logged:
            mesh = self.mesh(torch.nn.Linear(2, 2), "r", state=state)
        self.assertIn("will keep their own state['q']", logged.output[0])
        with mesh:
            mesh.save(path := self.new_folder() / "last.pt")
        self.assertEqual(torch.load(path)["state"]["q"]["x"].dequantize().tolist(), [1] * 3)

    def test_the_rates_of_many_groups_leave_room_in_the_blob(self):
        groups = [{"params": [torch.zeros(1)], "lr": 1 / 3} for _ in range(700)]
        sgd = torch.optim.SGD(groups, lr=1)
        given = {"sgd": Holder(), "text": Holder()}
        given["sgd"].param_groups = sgd.param_groups
        self.assertEqual(
            self.join(given, {"text": {"x": "a" * 55_000}})["text"], given["text"].state
        )


class Touch:
    """Unpickling it creates a file, which shows that a peer's code has run."""

    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return pathlib.Path.touch, (self.path,)


class Unpickler(torch.nn.Linear):
    """Treats its extra state as the layers of Transformer Engine do."""

    def __init__(self, extra):
        super().__init__(2, 2)
        self.extra = extra

    def get_extra_state(self):
        return self.extra

    def set_extra_state(self, state):
        if state is not None:
            pickle.loads(state.numpy().tobytes())


class ExtraState(MeshTest):
    def setUp(self):
        super().setUp()
        self.file = self.new_folder() / "code has run"
        data = bytearray(pickle.dumps(Touch(self.file)).ljust(1024))
        self.pickled = torch.frombuffer(data, dtype=torch.uint8)

    def network(self, extra):
        model = Unpickler(extra)
        model.register_buffer("shared", torch.zeros(1))
        return model

    def test_no_bytes_of_another_replica_reach_a_layer(self):
        empty, disguised = self.pickled[:0], self.pickled.view(torch.float32)
        cases = (self.pickled, empty), (disguised, empty), (self.pickled, None), (disguised, None)
        for k, (sent, own) in enumerate(cases):
            with self.subTest(k), self.assertLogs("weightmesh") as logged:
                models = [self.network(sent), self.network(own)]
                self.train(models, lambda mesh, _: mesh.consensus(), run_id=f"run{k}")
                self.assertFalse(self.file.exists())
                self.assertIn("unpickle", " ".join(logged.output))

    def test_nor_a_layer_of_a_module_in_state(self):
        def averaged(extra):
            return {"average": torch.nn.Sequential(Unpickler(extra))}

        given, received = averaged(self.pickled), averaged(None)
        first = self.mesh(torch.nn.Linear(2, 2), "first", state=given)
        with first, self.meanwhile(first.step):
            self.mesh(torch.nn.Linear(2, 2), "late", state=received).leave()
        self.assertFalse(self.file.exists())
        self.assertTrue(received["average"][0].weight.equal(given["average"][0].weight))

    def test_what_is_local_here_stays_although_another_replica_sends_it(self):
        first, late = self.network(self.pickled.view(torch.float32)), self.network(torch.zeros(1))
        for value, model in enumerate((first, late)):
            model.register_buffer("own", torch.tensor(value))
        with self.mesh(first, "first") as mesh, self.meanwhile(mesh.step):
            self.mesh(late, "late", local=["own", "_extra_state"]).leave()
        self.assertEqual((self.file.exists(), int(late.own)), (False, 1))

    def test_a_checkpoint_is_trusted_and_opens_whole(self):
        path = self.new_folder() / "last.pt"
        with self.mesh(self.network(self.pickled), "r", local=["_extra_state"]) as mesh:
            mesh.save(path)
        self.mesh(self.network(None), "r", run_id="again", resume=path).leave()
        self.assertTrue(self.file.exists())


if __name__ == "__main__":
    unittest.main()
