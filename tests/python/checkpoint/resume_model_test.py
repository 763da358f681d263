"""Tests that a resume restores unusual modules, such as quantized ones or ones with extra state.

They also cover checkpoints that leave out the frozen base model, as for LoRA.

Each case saves a model with a real daemon, and resumes into a fresh one. What cannot be restored
must be refused with its cause, or named in a warning at the first save.
"""

import copy
import unittest

import torch

from checkpoint.checkpoint_samples import assert_same
from ranks.groups import GroupsTest
from model.outside_test import WarningTest, learn
from checkpoint.resume_state_test import Pair, Tagged


class Quantized(torch.nn.Module):
    """As in bitsandbytes, state_dict() has entries that load_state_dict does not take."""

    def __init__(self, code=1, scale=1.0, offset=0, size=8):
        super().__init__()
        codes = torch.full([size], code, dtype=torch.uint8)
        self.weight = torch.nn.Parameter(codes, requires_grad=False)
        self.teacher = torch.nn.Parameter(torch.zeros(100_000), requires_grad=False)
        self.adapter = torch.nn.Parameter(torch.randn(3))
        self.scale, self.offset = torch.tensor(scale), offset

    def _save_to_state_dict(self, entries, prefix, keep_vars):
        super()._save_to_state_dict(entries, prefix, keep_vars)
        entries[prefix + "weight.absmax"] = self.scale
        entries[prefix + "weight.packed"] = torch.tensor(self.offset)


class ModelTest(WarningTest):
    def setUp(self):
        super().setUp()
        self.path = self.new_folder() / "last.pt"

    def alone(self, model, **options):
        return self.mesh(model, "r", run_id=self.new_folder().name, **options)

    def save(self, model, change=list, **options):
        """Calls change(), saves twice, and returns the warnings of both saves."""
        with self.alone(model) as mesh:
            change()
            return self.warnings_of(
                lambda: [mesh.save(self.path, average=False, **options) for _ in range(2)]
            )

    def assert_resumes(self, fresh, saved):
        self.alone(fresh, resume=self.path).leave()
        assert_same(fresh.state_dict(), saved.state_dict())

    def assert_refused(self, model, cause):
        before = copy.deepcopy(model.state_dict())
        self.assertRaisesRegex(ValueError, cause, self.alone, model, resume=self.path)
        assert_same(model.state_dict(), before)


class Entries(ModelTest):
    def test_what_a_layer_does_not_take_is_copied_or_compared(self):
        self.assertEqual(self.save(saved := Quantized()), [])
        self.assert_resumes(Quantized(), saved)
        self.assert_resumes(Quantized(2, 2.0), saved)
        self.assert_refused(Quantized(2, 2.0, offset=2), "other values in weight.packed")

    def test_unusual_modules_give_the_same_outputs(self):
        def quantized(layer):
            inner = torch.ao.quantization.quantize_dynamic(torch.nn.Sequential(layer))
            return inner.append(torch.nn.Linear(4, 4))

        def renamed(layer):
            layer._register_state_dict_hook(lambda _, x, *__: x.update(kernel=x.pop("weight")))
            return layer

        def hidden(layer):
            layer._register_state_dict_hook(lambda _, x, *__: x.__delitem__("weight"))
            return layer

        def subclass(layer):
            bias = layer._parameters.pop("bias")
            layer.register_buffer("bias", bias.detach().as_subclass(Tagged))
            return layer

        orthogonal = torch.nn.utils.parametrizations.orthogonal
        for make in quantized, renamed, hidden, subclass, orthogonal:
            with self.subTest(make.__name__):
                saved, fresh = (make(torch.nn.Linear(4, 4)) for _ in range(2))
                self.assertEqual(self.save(saved), [])
                self.alone(fresh, resume=self.path).leave()
                assert_same(fresh(torch.ones(1, 4)), saved(torch.ones(1, 4)))

    def test_the_packed_weights_of_a_quantized_lstm_are_compared(self):
        def build(seed):
            torch.manual_seed(seed)
            base = torch.ao.quantization.quantize_dynamic(torch.nn.Sequential(torch.nn.LSTM(4, 4)))
            return base.append(torch.nn.Linear(4, 4))

        self.assertEqual(self.save(build(0)), [])
        self.alone(build(0), resume=self.path).leave()
        self.assertRaisesRegex(ValueError, "another base", self.alone, build(1), resume=self.path)

    def test_a_buffer_that_was_none_and_extra_state_with_code(self):
        class Layer(torch.nn.Linear):
            def get_extra_state(self):
                return self.extra

            def set_extra_state(self, state):
                self.extra = state

        saved, fresh = Layer(1, 1), Layer(1, 1)
        for k, model in enumerate((saved, fresh)):
            model.register_buffer("mean", None)
            model.extra = {"rule": abs, "pair": Pair(k, k)}
        self.assertEqual(self.save(saved, lambda: setattr(saved, "mean", torch.ones(2))), [])
        self.assert_resumes(fresh, saved)

    def test_the_first_save_names_what_cannot_come_back(self):
        model = Quantized()
        (warning,) = self.save(model, lambda: setattr(model, "offset", 1))
        self.assertIn("cannot restore the model's weight.packed: it has changed", warning)
        (warning,) = self.save(model, lambda: model.register_buffer("late", torch.ones(1)))
        self.assertIn("cannot restore the model's late: the model has gained", warning)


class Base(ModelTest):
    def stored(self):
        return sorted(torch.load(self.path)["model"])

    def test_it_is_left_out_and_checked(self):
        self.assertEqual(self.save(saved := Quantized(), frozen=False), [])
        self.assertEqual(self.stored(), ["adapter"])
        self.assert_resumes(Quantized(), saved)
        nearly = Quantized()
        nearly.teacher.data[54_321] = 1e-9
        for other in Quantized(code=2), Quantized(scale=2.0), Quantized().double(), nearly:
            self.assert_refused(other, "another base.*Load the same base")

    def test_what_has_changed_without_gradients_stays_also_after_a_resume(self):
        saved = Quantized()
        self.save(saved, lambda: saved.teacher.data[54_321].add_(1), frozen=False)
        with self.alone(Quantized(), resume=self.path) as mesh:
            mesh.save(self.path, frozen=False)
        self.assertEqual(self.stored(), ["adapter", "teacher"])
        self.assert_resumes(Quantized(), saved)

    def test_what_was_trained_earlier_stays(self):
        in_a_mesh, before = Quantized(), Quantized()
        in_a_mesh.teacher.requires_grad_(True)
        self.save(in_a_mesh, lambda: in_a_mesh.teacher.data.add_(1))
        learn(adam := torch.optim.Adam([before.teacher.requires_grad_(True)]))
        adam.zero_grad(set_to_none=True)
        for saved in in_a_mesh, before:
            saved.teacher.requires_grad_(False)
            self.save(saved, frozen=False)
            self.assert_resumes(Quantized(), saved)

    def test_what_any_replica_has_got_from_another_stays(self):
        def build():
            models = [Quantized(), Quantized(code=2), Quantized()]
            models[2].teacher.data += 1
            return models

        saved, folder = build(), self.new_folder()
        self.train(saved, lambda mesh, _: mesh.save(folder / mesh.replica_name, frozen=False))
        self.path = folder / "r0"
        self.assertEqual(self.stored(), ["adapter", "teacher", "weight"])
        for fresh in build():
            self.assert_resumes(fresh, saved[0])

    def test_a_large_one_is_told_once_unless_the_script_has_chosen(self):
        model = Quantized(size=20_000_000)
        (warning,) = self.save(model)
        self.assertRegex(warning, "20 MB are frozen.*frozen=False")
        self.assertEqual(self.save(model, frozen=True), [])
        self.assertIn("weight", self.stored())
        self.assertEqual(self.save(model, lambda: model.weight.data.add_(1)), [])


class Ranks(GroupsTest):
    def test_all_ranks_of_a_group_resume(self):
        path = self.new_folder() / "last.pt"

        def work(group, rank):
            world = torch.distributed.group.WORLD
            for frozen, fresh in (True, Quantized(2, 2.0)), (False, Quantized()):
                with self.mesh(saved := Quantized(), "r", run_id=f"a{frozen}", group=world) as mesh:
                    mesh.save(path, frozen=frozen)
                self.mesh(fresh, "r", run_id=f"b{frozen}", group=world, resume=path).leave()
                assert_same(fresh.state_dict(), saved.state_dict())

        self.run_groups(work, groups=1)


if __name__ == "__main__":
    unittest.main()
