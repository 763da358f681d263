"""Tests the compression of the optimizer state that a joiner receives under "auto".

Copies of the weights are never sent. If the joiner asks for *brief* state, Adam's moments are
reduced to row and column means.

The library asks for that over a slow link. The joiner rebuilds the second moment from its means,
and starts the first at zero. The *donor* is the replica that sends the state. Moments tests the
arithmetic without a daemon, and Joins tests real joins of forked ranks.
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import tempfile
import unittest
from typing import Any, Callable
from unittest import mock

import torch

from meshes import SECONDS_MAX
from ranks.groups import GroupsTest, runs_fsdp2
from ranks.shards_test import shard

from weightmesh._native.transfer import Parts, Transfer
from weightmesh._state import brief
from weightmesh._values.packing import STATE, Packed
from weightmesh._state.parts import State
from weightmesh._values.values import local_part

AUTO = {"local_steps": "auto", "start_step": 0}
MOMENTS = "exp_avg", "exp_avg_sq", "max_exp_avg_sq"

torch.set_num_threads(1)


def product(rows: int, columns: int) -> Any:
    """Returns a rank-one matrix, which row and column means describe exactly. It includes zeros."""
    return torch.outer(torch.linspace(0, 1, rows), torch.linspace(0, 2, columns))


class Handed:
    """An optimizer that has stepped with `gradient`, and a new one with its brief state."""

    def __init__(self, gradient: Any, kind: Any = torch.optim.AdamW, **options: Any) -> None:
        self.weights = [torch.zeros_like(gradient, requires_grad=True) for _ in range(2)]
        donor, self.joiner = (kind([each], lr=1, **options) for each in self.weights)
        for each in self.weights:
            each.grad = gradient
        for _ in range(3):
            donor.step()
        shortener = brief.Shortener(find_weight=lambda _: None, is_brief=True)
        values = State({"o": donor}).for_transfer(shortener)
        # Do the library's work: copy part 0, which has the state, through a buffer.
        sender, received = Packed({STATE: values}).parts(), Packed({})
        self.bytes, receiver = sender.sizes[0], received.parts()
        wire = ctypes.create_string_buffer(self.bytes)
        receiver.wants(0, self.bytes)
        whole = {"part": 0, "offset": 0, "address": ctypes.addressof(wire), "size": self.bytes}
        sender.copy(reads=True, **whole)
        receiver.copy(reads=False, **whole)
        filled = brief.fill_up(received.received()[STATE], weight=None)
        State({"o": self.joiner}).restore(filled, is_from_peer=True)
        self.exact, self.brief = donor.state[self.weights[0]], self.joiner.state[self.weights[1]]


class Moments(unittest.TestCase):
    def assert_brief(self, handed: Handed, tolerance: float = 1e-5) -> None:
        self.assertTrue(handed.exact["exp_avg"].any())
        self.assertEqual(handed.brief.keys(), handed.exact.keys())
        for name, value in handed.exact.items():
            expected = value * 0 if name == "exp_avg" else value
            limits = {"rtol": tolerance if name in MOMENTS else 0, "atol": 0}
            torch.testing.assert_close(handed.brief[name], expected, **limits)

    def test_adam_and_its_kin_send_rows_and_columns(self) -> None:
        for name, options in ("Adam", {}), ("AdamW", {"amsgrad": True}), ("NAdam", {}):
            with self.subTest(name):
                handed = Handed(product(300, 200), getattr(torch.optim, name), **options)
                self.assert_brief(handed)
                self.assertLess(handed.bytes, 8000)

    def test_any_shape_and_order_of_memory_in_several_bands(self) -> None:
        kernels = product(100, 72).view(100, 8, 3, 3)
        last = kernels.contiguous(memory_format=torch.channels_last)
        for gradient in kernels, last, product(100, 72)[None], torch.arange(9.0), torch.ones(()):
            with self.subTest(gradient.stride()), mock.patch.object(brief, "_BAND_ELEMENTS", 500):
                self.assert_brief(handed := Handed(gradient))
                self.assertLess(handed.bytes, 4000)

    def test_types_stay(self) -> None:
        self.assert_brief(Handed(product(300, 200).bfloat16()), tolerance=0.04)
        self.assert_brief(Handed(product(30, 20).double() * 1e-30))

    def test_a_layer_without_gradients_stays_at_zero(self) -> None:
        self.assertFalse(Handed(torch.zeros(30, 20)).brief["exp_avg_sq"].any())

    def test_float16_gets_no_new_zeros(self) -> None:
        moment = (torch.eye(100) * 1e-6).half()
        data = {"param_groups": [], "state": {0: dict.fromkeys(MOMENTS, moment)}}
        filled = brief.fill_up(brief.Shortener(lambda _: None, True).shorten(data, ()), None)
        self.assertTrue(filled["state"][0]["exp_avg_sq"].diagonal().all())

    def test_steps_are_not_huge_where_small_rows_meet_small_columns(self) -> None:
        handed = Handed(torch.block_diag(torch.ones(8, 8), torch.full((8, 8), 1e-3)))
        handed.brief["step"] += 10_000
        handed.brief["exp_avg_sq"] /= 1 - 0.999**3  # as after a long run
        for _ in range(20):
            handed.joiner.step()
        self.assertLess(handed.weights[1].abs().max(), 20)  # the donor moves by 1 in each step

    def test_other_state_stays_exact(self) -> None:
        noise = torch.arange(600.0).sin().view(30, 20)
        for handed in (
            Handed(noise, torch.optim.SGD, momentum=0.9),
            Handed(noise, torch.optim.Adamax),
            Handed(noise * 1j),
            Handed(noise.masked_fill(noise > 0.99, 1e30)),
        ):
            torch.testing.assert_close(handed.brief, handed.exact, rtol=0, atol=0)


class Joins(GroupsTest):
    def join(self, make: Callable[[bool], Any], is_brief: bool, workers: int = 1) -> Any:
        """`make(is_donor)` gives a model, its optimizer and options. Returns the bytes of the
        state, and for each rank of the donor and the joiner the state of the weight."""
        trains, has_joined = (multiprocessing.get_context("fork").Event() for _ in range(2))
        self.enterContext(mock.patch.object(Transfer, "asks_for_brief", lambda _: is_brief))
        spy = mock.patch.object(Parts, "wants", autospec=True, side_effect=Parts.wants)
        wants = self.enterContext(spy)

        def work(group: int, _: int) -> Any:
            model, optimizer, options = make(group == 0)
            options["group"] = torch.distributed.group.WORLD if workers > 1 else None
            if group:
                self.assertTrue(trains.wait(SECONDS_MAX))
            state = {"optimizer": optimizer, "model": model}
            with self.mesh(model, f"r{group}", state=state, **options, **AUTO) as mesh:
                (has_joined if group else trains).set()
                if not group:
                    on_first = mesh._weights.ranks.on_first
                    self.repeat(mesh.step, until=lambda _: on_first(has_joined.is_set))
            own = optimizer.state[model.weight]
            found = {name: (type(x), local_part(x).numpy()) for name, x in own.items()}
            return max((call.args[2] for call in wants.call_args_list), default=0), found

        donor, joiner = self.run_groups(work, groups=2, workers=workers)
        return joiner[0][0], [(one[1], other[1]) for one, other in zip(donor, joiner)]

    def assert_joins(self, wrap: Callable[[Any], Any], is_brief: bool, workers: int = 1) -> None:
        def make(is_donor: bool) -> Any:
            model = wrap(torch.nn.Linear(200, 100, bias=False))
            optimizer = torch.optim.AdamW(model.parameters())
            if is_donor:
                (model(torch.arange(200.0)) @ torch.arange(100.0)).backward()
                optimizer.step()
            return model, optimizer, {}

        size, ranks = self.join(make, is_brief, workers)
        # Two exact moments of 200 x 100 floats take 160,000 bytes, and 300 means take 1,200.
        self.assertAlmostEqual(size, 2500 if is_brief else 162_000, delta=2000)
        for donor, joiner in ranks:
            for name, (kind, value) in donor.items():
                if is_brief and name == "exp_avg":
                    value *= 0
                self.assertIs(joiner[name][0], kind)
                tolerance = 1e-5 if is_brief else 0
                torch.testing.assert_close(joiner[name][1], value, rtol=tolerance, atol=0)

    def test_without_the_request_the_moments_are_exact(self) -> None:
        self.assert_joins(lambda model: model, is_brief=False)

    def test_all_ranks_of_a_group_get_brief_state(self) -> None:
        self.assert_joins(lambda model: model, is_brief=True, workers=2)

    @runs_fsdp2
    def test_each_shard_gets_its_own(self) -> None:
        self.assert_joins(shard, is_brief=True, workers=2)

    def test_over_a_slow_link_the_library_asks_and_the_weights_become_exact(self) -> None:
        trains, has_joined = (multiprocessing.get_context("fork").Event() for _ in range(2))

        def work(group: int, _: int) -> Any:
            model = torch.nn.Linear(512, 512, bias=False)
            optimizer = torch.optim.AdamW(model.parameters())
            if group:
                trains.wait()
            else:
                model.weight.sum().backward()
                optimizer.step()
            options = {"state": {"optimizer": optimizer}, "bandwidth_mbit": 1, **AUTO}
            with self.mesh(model, f"r{group}", **options) as mesh:
                first = model.weight.detach().clone()
                (has_joined if group else trains).set()
                while not has_joined.is_set():
                    mesh.step()
                self.assertTrue(mesh.consensus())
            moment = optimizer.state[model.weight]["exp_avg"]
            return first.numpy(), model.weight.detach().numpy(), bool(moment.any())

        [(exact, kept, _)], [(rounded, last, has_moment)] = self.run_groups(work, 2, workers=1)
        self.assertAlmostEqual(abs(rounded - exact).max() / abs(exact).max(), 1 / 254, delta=1e-3)
        self.assertFalse(has_moment)
        self.assertTrue((kept == exact).all() and (last == exact).all())

    def test_a_rounded_joiner_marks_its_checkpoint(self) -> None:
        trains, has_left = (multiprocessing.get_context("fork").Event() for _ in range(2))
        folder = self.enterContext(tempfile.TemporaryDirectory())

        def work(group: int, _: int) -> None:
            options = {"checkpoint": f"{folder}/{group}.pt", "bandwidth_mbit": 0.5}
            if group:
                trains.wait()
                options["checkpoint_every"] = 0
            model = torch.nn.Linear(512, 512, bias=False)
            with self.mesh(model, f"r{group}", local_steps="auto", **options) as mesh:
                trains.set()
                mesh.step()
                while not group and not has_left.is_set():
                    mesh.step()
            has_left.set()

        self.run_groups(work, 2, workers=1)
        found = {x: torch.load(f"{folder}/{x}").get("is_quantized") for x in os.listdir(folder)}
        self.assertEqual(found, {"0.pt": None, "1.pt": True})

    def test_masters_come_from_the_weights_with_all_their_digits(self) -> None:
        def make(is_donor: bool) -> Any:
            model = torch.nn.Linear(200, 100, bias=False).bfloat16()
            optimizer = torch.optim.SGD(model.parameters(), 1)
            if not is_donor:
                return model, optimizer, {}
            master = optimizer.state[model.weight]["wide"] = torch.full((100, 200), 3 + 2**-12)
            model.weight.data.copy_(master)
            return model, optimizer, {"master_weights": lambda _: master}

        size, ranks = self.join(make, is_brief=False, workers=2)
        self.assertLess(size, 2000)
        self.assertEqual([set(joiner["wide"][1].flat) for _, joiner in ranks], [{3 + 2**-12}] * 2)

    def test_a_joiner_mixes_the_masters_of_its_donor_from_its_first_step_on(self) -> None:
        first, late = (torch.nn.Linear(200, 100, bias=False).bfloat16() for _ in range(2))
        old, new = (torch.optim.SGD(each.parameters(), 1) for each in (first, late))
        master = old.state[first.weight]["wide"] = first.weight.detach().float()
        donor = self.mesh(first, "a", state={"o": old}, master_weights=lambda _: master, **AUTO)
        options = {"state": {"o": new}, **AUTO}
        with donor, self.meanwhile(donor.step), self.mesh(late, "b", **options) as mesh:
            late.weight.grad = torch.zeros_like(late.weight)
            new.step()
            mesh.step()
            self.assertEqual(mesh._weights.finder()(new.state[late.weight]["wide"]), 0)


if __name__ == "__main__":
    unittest.main()
