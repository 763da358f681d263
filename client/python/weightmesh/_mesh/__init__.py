"""Mesh, the class that a training script calls.

mesh.py has the public methods, and training.py what happens in a step and in a global average.
loops.py implements `until` and `epochs`. The packages below supply the model, the state and the
checkpoints.
"""
