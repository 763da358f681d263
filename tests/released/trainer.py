"""A trainer for the compatibility test (released_test.py). It uses only the API of release 0.1.

Usage: trainer.py SOCKET RUN NAME VALUE [host | join]

Without a role it is one of two replicas. It adds VALUE to all weights and syncs, four times, and
prints the weights after each sync. The last sync is an exact average. A `host` starts a run alone
at step 1000. With `join` it enters that run, and prints the weights that it has received.
"""

import sys

import numpy
import weightmesh

socket_path, run_id, name, value, *role = sys.argv[1:]
weights = numpy.arange(1000, dtype=numpy.float32)
if role:
    weights += float(value)
mesh = weightmesh.Mesh(
    {"weights": weights},
    run_id,
    replica_name=name,
    socket_path=socket_path,
    replicas_min=1 if role else 2,
    round_deadline_ms=30_000,
    start_step=1000 if role == ["host"] else 0,
)
if role == ["host"]:  # trains until it is killed
    mesh.step()
    print("training", flush=True)
    while True:
        mesh.step()
if role == ["join"]:
    assert mesh.steps > 1000, mesh.steps
    print(*weights)
else:
    for step in range(4):
        weights += float(value)
        assert mesh.step().arrived if step < 3 else mesh.consensus()
        print(*weights)
mesh.leave()
