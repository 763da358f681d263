"""Saves, restores and transfers the training state other than the weights.

That is Mesh's `state` argument, such as optimizers, schedulers and data loaders, and the model's
buffers. parts.py holds the objects, and handover.py sends their state to other replicas.
"""
