"""Tests models that are nested containers of NumPy arrays, as in JAX and Keras.

Mesh must name each array by its path in the tree, and average (*mix*) and save all of them. That
must also hold if the script replaces arrays instead of changing them in place. MeshTest starts a
real daemon, and its `train` runs work(mesh, model) on one thread per replica.
"""

import collections
import unittest

import numpy

from meshes import MeshTest

from weightmesh._model.arrays import ArrayWeights
from weightmesh._model.trees import flatten

Layer = collections.namedtuple("Layer", "kernel bias")


def tree(value):
    def full(*shape):
        return numpy.full(shape, value, numpy.float32)

    layers = [Layer(full(3, 2), full(2)), (full(4), None)]
    return {"params": {"layers": layers, 7: full()}, "batch_stats": {"bn": {"mean": full(2)}}}


def values(model):
    return {float(value) for array in flatten(model).values() for value in array.flat}


class Trees(MeshTest):
    def test_each_array_is_named_by_its_path(self):
        layers = [f"params/layers/{name}" for name in ("0/kernel", "0/bias", "1/0")]
        expected = dict.fromkeys([*layers, "params/7"], False) | {"batch_stats/bn/mean": True}
        self.assertEqual({x.name: x.is_statistic for x in ArrayWeights(tree(0)).tensors}, expected)

    def test_all_arrays_are_mixed_and_so_are_those_that_replace_them(self):
        def work(mesh, model):
            mesh.step()
            first = values(model)
            model.update(tree(int(mesh.replica_name[1]) + 0.5))
            mesh.step()
            return first, values(model)

        self.assertEqual(self.train([tree(0), tree(2)], work, init="own"), [({1}, {1})] * 2)

    def test_a_list_is_a_model(self):
        models = [[numpy.full(3, value, numpy.float32)] for value in (0, 2)]
        self.train(models, lambda mesh, _: mesh.step(), init="own")
        self.assertEqual(list(map(values, models)), [{1}, {1}])

    def test_a_checkpoint_and_the_best_model_have_the_present_arrays(self):
        path, resumed = self.new_folder() / "last.npz", tree(0)

        def work(mesh, model):
            mesh.consensus()
            k = int(mesh.replica_name[1])
            model.update(tree(k))
            mesh.take_best(k)
            best = values(model)
            model.update(tree(5))
            mesh.save(path, average=False)
            return best

        self.assertEqual(self.train([tree(0), tree(0)], work), [{1}, {1}])
        self.mesh(resumed, "r", run_id="again", resume=path).leave()
        self.assertEqual(values(resumed), {5})

    def test_mistakes_are_named(self):
        one, fixed = numpy.zeros(1, numpy.float32), numpy.frombuffer(bytes(4), numpy.float32)
        with self.assertRaisesRegex(ValueError, "two parts of the model have the path a"):
            self.mesh({"a/b": one, "a": {"b": one}}, "r")
        with self.assertRaisesRegex(ValueError, "a/0 is read-only: .* numpy.array"):
            self.mesh({"a": [fixed]}, "r")
        model = tree(0)
        with self.mesh(model, "r") as mesh, self.assertRaisesRegex(ValueError, "lost params/7"):
            model["params"][8] = model["params"].pop(7)
            mesh.step()


if __name__ == "__main__":
    unittest.main()
