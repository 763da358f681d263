"""A trainer whose weights all have one known value, so that a capture can be searched for them.

It exchanges them until it is killed, and says "mixed" once a few rounds have reached it.
"""

import itertools
import sys
import time

import numpy as np

import weightmesh

VALUE = 1234.5678
WEIGHTS = 20_000
ROUNDS = 5

if __name__ == "__main__":
    mesh = weightmesh.Mesh({"weights": np.full(WEIGHTS, VALUE, np.float32)})
    for step in itertools.count(1):
        mesh.step()
        if step == ROUNDS:
            print("mixed", file=sys.stderr, flush=True)
        time.sleep(0.1)  # stands in for the training
