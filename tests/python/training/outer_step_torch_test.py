"""Tests that the outer optimizer leaves alone the parameters that a PyTorch module has frozen.

At each sync, the *outer step* applies momentum to the averaged change of the weights, as in DiLoCo.
That momentum must not keep moving a parameter whose requires_grad is off. The replicas are threads
of the test, attached to a real daemon.
"""

from __future__ import annotations

import unittest
from typing import Any

import torch

from meshes import MeshTest


class Untrained(MeshTest):
    def test_a_parameter_has_an_outer_step_only_while_it_requires_gradients(self) -> None:
        def work(mesh: Any, module: Any) -> list[float]:
            gains = []
            for is_trained in False, True:
                module[1].requires_grad_(is_trained)
                before = [layer.weight.detach().clone() for layer in module]
                for _ in range(120):
                    for layer in module:
                        layer.weight.data += 1e-4
                    mesh.step()
                for layer, old in zip(module, before):
                    gains.append(float((layer.weight.detach() - old).mean()) / 120e-4)
            return gains

        for fragments in None, 6:
            with self.subTest(fragments=fragments):
                modules = [
                    torch.nn.ModuleList(torch.nn.Embedding(20, 6) for _ in range(2))
                    for _ in range(2)
                ]
                options = {"local_steps": 12, "local_steps_from": 0, "fragments": fragments}
                gains = self.train(modules, work, run_id=f"r{fragments}", frozen=True, **options)
                trained, untrained, _, trained_later = gains[0]
                self.assertAlmostEqual(untrained, 1, delta=0.01)
                self.assertGreater(min(trained, trained_later), 1.25)


if __name__ == "__main__":
    unittest.main()
