"""Saves, restores and transfers the training state other than the weights.

That is the `state` argument of weightmesh.Mesh, such as optimizers, schedulers and data loaders,
and the model's buffers. It is needed in a checkpoint, and by a machine that joins a running job.
parts.py holds the objects, and handover.py sends their state to other machines.
"""
