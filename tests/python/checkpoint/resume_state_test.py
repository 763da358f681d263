"""Tests that a resume or a join restores optimizers and other objects in `state` exactly.

If something cannot be restored, the first save must say so.

`state` is the argument of Mesh that lists what must travel with the model. The cases of EitherWay
run twice with a real daemon: through a checkpoint, and through a second replica's join.
"""

import collections
import enum
import functools
import threading
import unittest

import numpy
import torch

from checkpoint.checkpoint_samples import assert_same
from model.outside_test import WarningTest, learn
from model.pitfalls_test import Holder

Pair = collections.namedtuple("Pair", "first second")
Phase = enum.Enum("Phase", "WARM COLD")
Level = enum.IntEnum("Level", "LOW HIGH")
Word = enum.Enum("Word", {"YES": "yes"}, type=str)


class Settings(dict):
    pass


class Tagged(torch.Tensor):
    pass


class Counting:
    def __init__(self):
        self.calls, self.lock = 0, threading.Lock()  # the lock makes this object impossible to copy

    def __call__(self):
        self.calls += 1


def adam(dtype=torch.float32, size=3, **group):
    return torch.optim.Adam(
        [{"params": [torch.ones(size, dtype=dtype, requires_grad=True)], **group}]
    )


def state_of(optimizer):
    return optimizer.state[optimizer.param_groups[0]["params"][0]]


class StateTest(WarningTest):
    def with_part(self, part, name="first", **options):
        return self.mesh(torch.nn.Linear(2, 2), name, state={"x": part}, start_step=0, **options)


class EitherWay:
    """A mixin. A subclass's `carry` calls change(), and brings the state of `given` to `fresh`."""

    def test_functions_in_parameter_groups_stay_the_own_ones(self):
        def rules():
            nested = {"a": functools.partial(max, 1), "b": [2, (abs, Counting())]}
            return {"rule": lambda: 1, "nested": nested, "counting": Counting()}

        own = rules()
        given, fresh = adam(**rules(), lr=0.5), adam(**own)
        self.carry(given, fresh, given.param_groups[0]["counting"])
        assert_same({name: fresh.param_groups[0][name] for name in own}, own)
        self.assertEqual((fresh.param_groups[0]["lr"], own["counting"].calls), (0.5, 1))

    def test_types_that_only_the_training_brings_come_back(self):
        values = {
            "pair": Pair(torch.ones(2), Phase.COLD),
            "lists": collections.defaultdict(list, {Level.HIGH: [{Phase.WARM}, Word.YES]}),
            "tagged": torch.ones(2).as_subclass(Tagged),
            "settings": Settings(a=1),
            "rule": None,
        }
        given, fresh = (Holder(settings=Settings(), rule=abs, gone=min) for _ in range(2))
        self.carry(given, fresh, lambda: given.load_state_dict(values))
        assert_same(fresh.state, values)
        self.assertIs(fresh.state["lists"].default_factory, list)

    def test_the_state_of_a_parameter_is_not_cast(self):
        given, fresh = adam(torch.bfloat16), adam(torch.bfloat16)
        values = {
            "step": torch.tensor(1.0),
            "master": torch.full([3], 1.001),
            "codes": Pair(torch.tensor([255], dtype=torch.uint8), "text"),
            "window": collections.deque([1.0], 4),
            "others": [numpy.ones(2), Word.YES],
        }
        self.carry(given, fresh, lambda: state_of(given).update(values))
        assert_same(state_of(fresh), values)

    def test_an_optimizer_keeps_its_tensors(self):
        given, fresh = (adam(size=20_000, lr=torch.tensor(rate)) for rate in (0.5, 0.25))
        for optimizer in given, given, fresh:
            learn(optimizer)
        old, rate = dict(state_of(fresh)), fresh.param_groups[0]["lr"]
        self.carry(given, fresh)
        for name, tensor in old.items():
            self.assertIs(state_of(fresh)[name], tensor)
        self.assertIs(fresh.param_groups[0]["lr"], rate)
        assert_same([old, float(rate)], [state_of(given), 0.5])

    def test_groups_that_shared_a_rate_get_their_own(self):
        given, fresh = (
            torch.optim.SGD([{"params": [torch.ones(1)]} for _ in "ab"], rate)
            for rate in (0.5, torch.tensor(1.0))
        )
        rate = fresh.param_groups[0]["lr"]
        self.carry(given, fresh, lambda: given.param_groups[1].update(lr=0.25))
        self.assertEqual([float(rate), float(fresh.param_groups[1]["lr"])], [0.5, 0.25])

    def test_a_module_gets_a_buffer_that_has_grown(self):
        given, fresh = (torch.nn.utils.spectral_norm(torch.nn.Linear(2, 2)) for _ in range(2))
        given.register_buffer("queue", torch.ones(3))
        fresh.register_buffer("queue", torch.ones(0))
        self.carry(given, fresh)
        assert_same(fresh.state_dict(), given.state_dict())


class Joins(EitherWay, StateTest):
    def carry(self, given, fresh, change=list):
        with self.with_part(given) as first:
            change()
            first.step()
            with self.meanwhile(first.step):
                self.with_part(fresh, "late").leave()


class Resumes(EitherWay, StateTest):
    def save(self, given, change):
        self.path = self.new_folder() / "last.pt"
        with self.with_part(given, run_id=self.path.parent.name) as mesh:
            change()
            told = self.warnings_of(lambda: mesh.save(self.path))
            self.assertEqual(self.warnings_of(lambda: mesh.save(self.path)), [])
        return told

    def carry(self, given, fresh, change=list):
        self.assertEqual(self.save(given, change), [])
        told = self.warnings_of(lambda: self.with_part(fresh, resume=self.path).leave())
        self.assertEqual(told, [])

    def test_a_script_may_resume_in_another_precision(self):
        given, fresh = adam(), adam(torch.float64)
        self.carry(given, fresh, lambda: learn(given))
        self.assertEqual(state_of(fresh)["exp_avg"].dtype, torch.float64)

    def test_a_file_without_notes_gets_the_own_code(self):
        self.save(Holder(pair=(1, 2), level=2), list)
        fresh = Holder(pair=Pair(0, 0), rule=abs, level=Level.LOW)
        self.with_part(fresh, resume=self.path).leave()
        assert_same(fresh.state, {"pair": Pair(1, 2), "rule": abs, "level": Level.HIGH})

    def test_the_first_save_names_what_cannot_come_back(self):
        changes = {
            r"\['late'\] \(function": lambda x: x.param_groups[0].update(late=abs),
            r"\['rule'\] \(function": lambda x: x.param_groups[0].update(rule=lambda: 2),
            "groups have changed": lambda x: x.add_param_group({"params": [torch.ones(1)]}),
        }
        for text, change in changes.items():
            given = adam(rule=lambda: 1)
            (told,) = self.save(given, functools.partial(change, given))
            self.assertRegex(told, "a resume cannot restore.*" + text)
        (told,) = self.save(Holder(average=torch.nn.Linear(1, 1)), list)
        self.assertIn("['average']: it is a module", told)


if __name__ == "__main__":
    unittest.main()
