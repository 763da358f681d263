"""Tests that Mesh.consensus gives all replicas their exact mean, bit for bit, with any `wire`.

The wire is the number format of the regular exchanges, which may round; a consensus must not.
MeshTest starts a real daemon, and its `train` runs work(mesh, model) on one thread per replica.
"""

import threading
import unittest

import numpy

from meshes import SECONDS_MAX, MeshTest, on_each_wait

REPLICAS = 5
STREAMS = {"local_steps": 4, "local_steps_from": 0, "fragments": 2}
SETTINGS = [
    *({"wire": wire} for wire in ("fp32", "bf16", "int8", "mod8", "mod4")),
    {"mode": "overlap"},
    {"mode": "async"},
    {**STREAMS, "wire": "mod4", "peers": 2},
]


def new_models():
    return [{"w": numpy.linspace(-1, 1, 5000, dtype=numpy.float32)} for _ in range(REPLICAS)]


def train(mesh, model, steps):
    random = numpy.random.default_rng(int(mesh.replica_name[1]))
    for _ in range(steps):
        model["w"] += 1e-3 * random.standard_normal(model["w"].size, numpy.float32)
        mesh.step()


class ExactMean(MeshTest):
    def assert_equal_bits(self, models):
        self.assertEqual({model["w"].tobytes() for model in models}, {models[0]["w"].tobytes()})

    def test_the_last_replica_trains_longer_and_comes_late(self):
        for k, settings in enumerate(SETTINGS):
            with self.subTest(settings):
                others_wait = threading.Event()

                def work(mesh, model, others_wait=others_wait):
                    train(mesh, model, 4)
                    if mesh.replica_name == "r4":
                        train(mesh, model, 4)
                        self.assertTrue(others_wait.wait(SECONDS_MAX))
                        mesh.request_stop()
                    brought = model["w"].copy()
                    self.assertTrue(mesh.consensus())
                    self.assertTrue(mesh.should_stop)
                    return brought

                models = new_models()
                with on_each_wait(others_wait.set):
                    brought = self.train(models, work, run_id=f"run {k}", **settings)
                self.assert_equal_bits(models)
                if settings.keys() == {"wire"}:  # the others still have a round to mix
                    mean = numpy.mean(brought, axis=0, dtype=numpy.float64)
                    numpy.testing.assert_allclose(models[0]["w"], mean, atol=3e-7, rtol=0)

    def test_weights_that_jump_in_the_last_step_stay_out_of_the_mean(self):
        def work(mesh, model):
            train(mesh, model, 6)
            if mesh.replica_name == "r2":
                model["w"] += 1000
            self.assertTrue(mesh.consensus())

        for wire in "fp32", "bf16":
            with self.subTest(wire):
                models = new_models()
                self.train(models, work, run_id=wire, wire=wire)
                for model in models:
                    numpy.testing.assert_allclose(model["w"], new_models()[0]["w"], atol=0.05)


if __name__ == "__main__":
    unittest.main()
