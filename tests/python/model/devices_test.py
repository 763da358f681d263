"""Tests that CUDA tensors train like CPU tensors, with the GPU kernels and through host copies.

CMakeLists.txt gives this test two GPUs of the driver's double, or the real ones.

The *double* is the mock CUDA driver in tests/gpu_double, which runs on the CPU. *Host copies* are
the fallback when the kernels cannot run: the weights are then synced through copies in CPU memory.
MeshTest starts a real daemon, and its `train` runs work(mesh, model) on one thread per replica. A
*round* is one exchange, in which a replica *publishes* weights and averages (*mixes*) its peers'. A
*consensus* is an exact average of all replicas' weights, as from an all-reduce.
"""

import gc
import math
import os
import unittest
from unittest import mock

import torch

import gpus
from meshes import MeshTest, in_threads

from weightmesh._model import devices, pieces
from weightmesh._model.module import ModuleWeights
from weightmesh._values.values import Simplifier

STREAMS = {"local_steps": 4, "local_steps_from": 0, "fragments": 4, "wire": "mod8"}


class Wrapper(torch.Tensor):
    """A subclass that keeps its values in another tensor, like the quantized ones of torchao."""

    def __new__(cls, inner):
        wrapper = cls._make_wrapper_subclass(cls, inner.shape, device=inner.device)
        wrapper.inner = inner
        return wrapper

    @classmethod
    def __torch_dispatch__(cls, operator, types, args, kwargs=None):
        return cls(operator(args[0].inner, *args[1:], **(kwargs or {})))


class Model(torch.nn.Module):
    """Has awkward tensors (channels-last, strided, empty), spread over the devices `places`."""

    def __init__(self, places, dtype=torch.float32):
        super().__init__()
        values = torch.linspace(-1, 1, 3072).view(4, 8, 6, 4, 4)
        values = [x.to(places[k % len(places)], dtype, copy=True) for k, x in enumerate(values)]
        values[1] = values[1].contiguous(memory_format=torch.channels_last)
        values[2] = values[2].repeat(1, 1, 1, 2)[..., 1:5]  # it has gaps
        self.weights = torch.nn.ParameterList(values)
        self.where = torch.nn.Parameter(torch.empty(0, device=places[0]))
        self.register_buffer("running_var", torch.ones(8, device=places[-1]))
        self.register_buffer("count", torch.zeros(1, dtype=torch.long, device=places[0]))
        # Powers of two, so that it does not matter whether a device rounds a product.
        self.optimizer = torch.optim.SGD(self.weights, 1 / 64, momentum=0.5, foreach=False)

    def learn(self, mesh, steps):
        dice = torch.Generator().manual_seed(ord(mesh.replica_name[-1]))
        for _ in range(steps):
            for value in self.weights:
                value.grad = torch.randn(value.shape, generator=dice).to(value)
            self.optimizer.step()
            self.running_var += torch.rand(8, generator=dice).to(self.running_var)
            mesh.step()

    def bits(self):
        return [value.cpu().flatten().tolist() for value in self.state_dict().values()]

    def momenta(self):
        found = (self.optimizer.state[value]["momentum_buffer"] for value in self.weights)
        return [(value.device, value.cpu().tolist()) for value in found]


def filled(value, tensors=1, elements=4096, dtype=torch.float32):
    options = {"device": "cuda", "dtype": dtype}
    return torch.nn.ParameterList(torch.full([elements], value, **options) for _ in range(tensors))


def work_of_steps(mesh, steps):
    """Returns the GPU work of `steps` steps, after twice as many to warm up."""
    for _ in range(3):
        with gpus.Work() as work:
            for _ in range(steps):
                mesh.step()
    return work


class Costs(MeshTest):
    def test_half_precision_takes_no_more_operators_for_more_tensors(self):
        found = []
        for tensors in 2, 20:
            with self.mesh(filled(1, tensors, dtype=torch.half), "a", run_id=str(tensors)) as mesh:
                found.append(work_of_steps(mesh, 1).operators)
        self.assertEqual(found[0], found[1])

    def test_small_tensors_reach_their_host_copies_with_one_wait(self):
        self.addCleanup(devices._find_obstacle.cache_clear)
        self.enterContext(gpus.old_driver())
        for dtype in torch.float32, torch.bfloat16:
            model = filled(1, tensors=20, dtype=dtype)
            weights = ModuleWeights(model, frozen=False, master_weights=None)
            with gpus.Work() as work, weights.lent():
                for copy in weights.all():
                    copy += 1
            self.assertEqual((weights.has_host_copies, work.waits), (True, 1))
            self.assertEqual(set(torch.cat(list(model)).detach().cpu().tolist()), {2})

    def test_a_save_fetches_one_tensor_at_a_time_into_a_file_for_the_cpu(self):
        path, spy = self.new_folder() / "model.pt", mock.patch("torch.save", wraps=torch.save)
        with self.mesh(filled(3), "a") as mesh, spy as save:
            mesh.save(path)
        self.assertTrue(save.call_args.args[0]["model"]["0"].is_cuda)
        torch.testing.assert_close(torch.load(path)["model"]["0"], torch.full([4096], 3.0))
        self.assertEqual(torch.serialization.location_tag(filled(3)[0].untyped_storage()), "cuda:0")

    def test_a_snapshot_ties_only_tensors_that_have_the_same_values(self):
        simplifier, one = Simplifier(uses_torch=True), torch.ones(8, device="cuda")
        first, second = simplifier.simplify([one, one.detach()], "tied")
        self.assertIs(first, second)
        with self.subTest("wrappers all have the address 0"):
            saved = simplifier.simplify([Wrapper(one), Wrapper(2 * one)], "wrappers")
            self.assertEqual([each.inner[0].item() for each in saved], [1, 2])
        with self.subTest("a temporary tensor may get the address of the one before"):
            saved = [simplifier.simplify(k * one, "temporary") for k in range(4)]
            self.assertEqual([each[0].item() for each in saved], [0, 1, 2, 3])
        with self.subTest("a conjugate has the address of its original"):
            phases = torch.tensor([1j]).cuda()
            saved = simplifier.simplify([phases, phases.conj()], "phases")
            self.assertIsNot(*saved)  # the mock's copies ignore a conjugation

    def test_an_outer_step_is_the_librarys_work_and_takes_no_memory_of_pytorch(self):
        def work(mesh, model):
            with torch.no_grad():
                for tensor in model:
                    tensor += 2
            with gpus.Work() as work:
                mesh.step()
            return work.waits, model[4][0].item()

        models = [filled(1, tensors=5) for _ in range(2)]
        gc.collect()  # otherwise a tensor of an earlier test may be freed during this one
        before = torch.cuda.memory_allocated()
        options = {"local_steps": 1, "local_steps_from": 0, "outer_momentum": 0.5, "outer_rate": 1}
        self.assertEqual(self.train(models, work, **options), [(0, 1 + 2 + 0.5 * 2)] * 2)
        self.assertEqual(torch.cuda.memory_allocated(), before)

    def test_temporary_values_are_smaller_than_a_large_tensor(self):
        self.enterContext(mock.patch.object(pieces, "BATCH_ELEMENTS_MAX", 1 << 13))
        model = filled(1, elements=1 << 18, dtype=torch.half)
        with self.mesh(model, "a", local_steps=1, local_steps_from=0) as mesh:
            torch.cuda.reset_peak_memory_stats()
            before = torch.cuda.memory_allocated()
            mesh.step()
            self.assertLess(torch.cuda.max_memory_allocated() - before, model[0].nbytes)


class GlobalModel(MeshTest):
    def lines_of_training(self, **options):
        def work(mesh, model):
            model.learn(mesh, 6)
            return mesh.consensus(), model.bits()

        options.update(local_steps="auto", socket_path=self.start_daemon().socket)
        with self.assertLogs("weightmesh", "INFO") as logs:
            first, second = self.train([Model(["cuda"]) for _ in range(2)], work, **options)
        self.assertTrue(first[0] and first == second and first[1] != Model(["cpu"]).bits())
        return "\n".join(logs.output)

    def test_a_line_says_where_it_is(self):
        for memory, place in (None, "is in host memory"), ("cuda", "has a copy on the GPU"):
            lines = self.lines_of_training(global_memory=memory)
            self.assertIn(f"INFO:weightmesh:the global model {place}", lines)
            self.assertNotRegex(lines, "WARNING.*global model")

    def test_host_copies_keep_it_on_the_host(self):
        self.addCleanup(devices._find_obstacle.cache_clear)
        with gpus.old_driver():
            self.assertNotIn("copy on the GPU", self.lines_of_training(global_memory="cuda"))

    @unittest.skipUnless(gpus.IS_DOUBLE, "only the double can break a kernel")
    def test_a_wrong_kernel_gives_a_warning_and_does_no_harm(self):
        with mock.patch.dict(os.environ, WEIGHTMESH_GPU_DOUBLE_BROKEN="weightmesh_apply_steps"):
            self.assertRegex(self.lines_of_training(), "WARNING.*other results than the CPU")


class Kernels(MeshTest):
    places = (gpus.LAST,)
    cause = None  # why host copies are expected, if they are

    def setUp(self):
        super().setUp()
        devices._find_obstacle.cache_clear()

    def trained(self, places, dtype, options):
        """The weights of two replicas before a consensus, and after it."""

        def work(mesh, model):
            model.learn(mesh, 9)
            before = model.bits()
            self.assertTrue(mesh.consensus())
            return before, model.bits()

        models = [Model(places, dtype) for _ in range(2)]
        # The run's name decides which replica rounds a mean, so each run has the same name.
        return self.train(models, work, socket_path=self.start_daemon().socket, **options)

    def test_lockstep_gives_the_bits_of_the_cpu(self):
        cases = [(dtype, {}) for dtype in (torch.float32, torch.float16, torch.float64)]
        cases += [(torch.bfloat16, STREAMS), (torch.float32, STREAMS)]
        cases += [(torch.float32, {**STREAMS, "fragments": None})]
        for dtype, options in cases:
            with self.subTest(dtype=dtype, options=options):
                expected = self.trained(["cpu"], dtype, options)
                with mock.patch.object(pieces, "BATCH_ELEMENTS_MAX", 1001):
                    found = self.trained(self.places, dtype, options)
                self.assertTrue([each[0] for each in found] == [each[0] for each in expected])
                # With a rounded wire, the last bit of the mean differs between runs on a CPU, too.
                slack = torch.finfo(dtype).eps if "wire" in options else 0
                torch.testing.assert_close(found, expected, atol=slack, rtol=slack)

    def test_the_other_modes_end_with_one_trained_model(self):
        for options in {"mode": "overlap"}, {"mode": "async"}, {"local_steps": "auto"}:
            with self.subTest(options):
                (_, first), (_, second) = self.trained(self.places, torch.float32, options)
                self.assertTrue(first == second != Model(["cpu"]).bits())

    def test_auto_takes_its_outer_step_as_on_the_cpu(self):
        def work(mesh, model):
            dice = torch.Generator().manual_seed(ord(mesh.replica_name[-1]))
            for _ in mesh.until(20):
                self.clock.seconds += 1000  # so long a step makes any link seem fast
                for value in model.weights:
                    value.data += (1e-3 * (1 + torch.randn(value.shape, generator=dice))).to(value)
                mesh.step()
            mesh.consensus()
            return torch.cat([value.detach().cpu().flatten() for value in model.weights])

        def trained(places, name, **options):
            models = [Model(places) for _ in range(2)]
            options.update(local_steps="auto", wire="fp32")
            return self.train(models, work, run_id=name, **options)[0]

        expected, found = trained(["cpu"], "cpu"), trained(self.places, "gpu")
        plain = trained(["cpu"], "plain", outer_rate=1, outer_momentum=0)
        self.assertLess((found - expected).norm(), 0.1 * (plain - expected).norm())

    def test_auto_in_half_precision_has_timed_checkpoints_and_ends_with_equal_bits(self):
        def work(mesh, model):
            model.learn(mesh, 8)
            return mesh.consensus(), model.bits()

        path = self.new_folder() / "model.pt"
        models = [Model(places, torch.bfloat16) for places in (self.places, ["cpu"])]
        untrained, options = models[0].bits(), {"checkpoint": path, "checkpoint_every": 0}
        first, second = self.train(models, work, local_steps="auto", **options)
        self.assertTrue(first[0] and first == second and first[1] != untrained)
        saved = torch.load(path)["model"].values()
        self.assertTrue([value.flatten().tolist() for value in saved] == first[1])

    def test_a_resume_and_a_join_bring_weights_and_state(self):
        path = self.new_folder() / "model.pt"
        saved, resumed, joined = (Model(self.places, torch.bfloat16) for _ in range(3))
        with self.mesh(saved, "a", run_id="first", state={"o": saved.optimizer}) as mesh:
            saved.learn(mesh, 3)
            self.assertTrue(mesh.save(path))
        mesh = self.mesh(resumed, "a", state={"o": resumed.optimizer}, resume=path)
        with mesh, self.meanwhile(mesh.step):
            self.mesh(joined, "b", state={"o": joined.optimizer}).leave()
        for model in resumed, joined:
            self.assertTrue((model.bits(), model.momenta()) == (saved.bits(), saved.momenta()))

    def test_it_says_once_why_it_mixes_host_copies(self):
        model = Model(self.places)
        with mock.patch("logging.Logger.handle") as handle, self.mesh(model, "a") as mesh:
            model.learn(mesh, 3)
        lines = [call.args[0].getMessage() for call in handle.call_args_list]
        self.assertEqual(len(lines), self.cause is not None, lines)
        for line in lines:
            self.assertRegex(line, f"copies in host memory.* [1-9][0-9,]+ bytes.*{self.cause}")


class OldDriver(Kernels):
    cause = "driver"

    def setUp(self):
        super().setUp()
        self.enterContext(gpus.old_driver())

    def test_only_the_due_fragments_are_copied(self):
        for dtype in torch.float32, torch.bfloat16:
            model = torch.nn.ParameterList([torch.ones(4096, device="cuda", dtype=dtype)])
            model[0].data[::7] = -math.inf
            before = model[0].cpu()
            with self.mesh(model, "a", run_id=str(dtype), **STREAMS) as mesh:
                work = work_of_steps(mesh, 4)
            # Each is read for its publish, and is read and written for its mix.
            self.assertEqual((work.to_host, work.to_gpu), (2 * before.nbytes, before.nbytes))
            self.assertTrue(model[0].cpu().equal(before))

    def test_overlap_copies_only_a_sample_while_a_round_is_in_flight(self):
        def first_round():
            models = [filled(0), filled(0)]
            options = {"socket_path": self.start_daemon().socket, "mode": "overlap"}
            options.update(replicas_min=2, round_deadline_ms=None)
            a, b = in_threads(lambda k: self.mesh(models[k], f"r{k}", **options), 0, 1)
            with a, b:
                models[0][0].data += 1
                models[1][0].data += 3
                a.step()
                with gpus.Work() as work:
                    if a.step().round:  # the machine has held the test up
                        return None
                b.step()
                done = self.repeat(a.step, until=lambda done: done.round)[-1]
            values = set(models[0][0].cpu().tolist())
            return done.arrived == done.segments and (work.to_host, work.to_gpu, values)

        self.assertEqual(self.repeat(first_round, until=bool)[-1], (4 * 512, 0, {2}))

    def test_overlap_brings_the_weights_of_a_return_to_the_device(self):
        folder, model = self.new_folder(), filled(1)
        self.daemon = self.start_daemon(folder=folder)
        with self.mesh(model, "a", mode="overlap") as mesh:
            self.daemon.kill()
            self.daemon = self.start_daemon(folder=folder)
            other = self.mesh(filled(7), "b", mode="overlap", start_step=10**9)
            with other, self.meanwhile(other.step):
                self.repeat(mesh.step, until=lambda done: done.rejoined)
        self.assertEqual(set(model[0].cpu().tolist()), {7})

    def test_other_makers_get_host_copies(self):
        with mock.patch("torch.version.hip", "7.0"):
            for name in "cuda:0", "xpu:0":
                found = devices.choose_device([torch.device(name)])
                self.assertEqual(found, (devices.HOST, f"{name} is no NVIDIA GPU"))


class SeveralDevices(Kernels):
    places = "cuda:0", "cpu", gpus.LAST
    cause = "several devices"


if __name__ == "__main__":
    unittest.main()
