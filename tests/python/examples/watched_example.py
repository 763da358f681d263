"""Runs an example unchanged, and records what the mesh does to its weights.

Usage: watched_example.py FOLDER EXAMPLE.py [option of the example]...

Each replica writes FOLDER/<rank>.npz: its weights "before" and "after" each Mesh.step, and its
"final" ones. Running statistics count as weights. Rounds wait for a replica that is held up.
"""

import os
import runpy
import sys

import numpy
import torch

import weightmesh

record = {"before": [], "after": []}
models = []


def weights():
    (model,) = models
    running = [buffer for name, buffer in model.named_buffers() if "running_" in name]
    parts = [part.detach().flatten() for part in (*model.parameters(), *running)]
    return torch.cat(parts).cpu().numpy()


class WatchedMesh(weightmesh.Mesh):
    def __init__(self, model, **options):
        models.append(model)
        super().__init__(model, round_deadline_ms=60_000, **options)

    def until(self, stop):
        """Replaces Mesh.until, which would let a slow replica skip steps."""
        return range(stop)

    def step(self, *arguments):
        record["before"].append(weights())
        result = super().step(*arguments)
        record["after"].append(weights())
        return result


if __name__ == "__main__":
    _, folder, *sys.argv = sys.argv
    weightmesh.Mesh = WatchedMesh
    runpy.run_path(sys.argv[0], run_name="__main__")
    numpy.savez(f"{folder}/{os.environ['RANK']}.npz", final=weights(), **record)
