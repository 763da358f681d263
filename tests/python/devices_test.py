"""PyTorch's CUDA tensors train like those of the CPU, by the kernels and by host copies.

CMakeLists.txt gives this test two GPUs of the driver's double.
"""

import os
import unittest
from unittest import mock

import torch
import torch_on_double

from meshes import MeshTest

from weightmesh._model import devices

STREAMS = {"local_steps": 4, "local_steps_from": 0, "fragments": 4, "wire": "mod8"}


class Model(torch.nn.Module):
    def __init__(self, places, dtype=torch.float32):
        super().__init__()
        values = torch.linspace(-1, 1, 3072).view(4, 8, 6, 4, 4)
        values = [x.to(places[k % len(places)], dtype, copy=True) for k, x in enumerate(values)]
        values[1] = values[1].contiguous(memory_format=torch.channels_last)
        self.weights = torch.nn.ParameterList(values)
        self.where = torch.nn.Parameter(torch.empty(0, device=places[0]))
        self.register_buffer("running_var", torch.ones(8, device=places[-1]))
        self.register_buffer("count", torch.zeros(1, dtype=torch.long, device=places[0]))
        self.optimizer = torch.optim.SGD(self.weights, 0.01, momentum=0.5, foreach=False)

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


class Kernels(MeshTest):
    places = ("cuda:1",)
    cause = None  # of host copies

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
        cases += [(torch.bfloat16, STREAMS), (torch.float32, {**STREAMS, "fragments": None})]
        for dtype, options in cases:
            with self.subTest(dtype=dtype, options=options):
                expected = self.trained(["cpu"], dtype, options)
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
        told = [call.args[0].getMessage() for call in handle.call_args_list]
        self.assertEqual(len(told), self.cause is not None, told)
        for line in told:
            self.assertRegex(line, f"mixes copies in host memory.*{self.cause}")


class OldDriver(Kernels):
    cause = "driver"

    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.dict(os.environ, WEIGHTMESH_GPU_DOUBLE_DRIVER="11080"))

    def test_only_the_tensors_of_due_fragments_are_copied(self):
        model = torch.nn.ParameterList(torch.ones(512, device="cuda") for _ in range(8))
        with self.mesh(model, "a", local_steps=16, local_steps_from=0, fragments=8) as mesh:
            for _ in range(2):
                torch_on_double.copied_elements.clear()
                for _ in range(16):
                    mesh.step()
        # Each is read for its publish, and is read and written for its mix.
        self.assertEqual(torch_on_double.copied_elements.count(512), 3 * 8)

    def test_other_makers_get_host_copies(self):
        with mock.patch("torch.version.hip", "7.0"):
            for name in "cuda:0", "xpu:0":
                found = devices.choose_device([torch.device(name)])
                self.assertEqual(found, (devices.HOST, f"{name} is no NVIDIA GPU"))


class SeveralDevices(Kernels):
    places = "cuda:0", "cpu", "cuda:1"
    cause = "several devices"


if __name__ == "__main__":
    unittest.main()
