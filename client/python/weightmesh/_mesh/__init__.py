"""Mesh, the class that a training script calls.

mesh.py has the public methods. They lead to entry.py for the start of a replica, training.py for a
step, averaging.py for a global average, and loops.py for `until` and `epochs`. The packages below
supply the model, the state and the checkpoints.
"""
