"""Reads and writes the checkpoints of a Mesh, on disks and in object stores.

A Mesh is one *replica* of the model, which trains together with others in a *run*. A *job* is one
training across all its restarts. Several replicas may share one checkpoint path, or each may have
its own disk, so this package also decides whose file counts and who may overwrite it.

Start with `format.py`, which defines the file format. `saver.py` writes a checkpoint. At the
start `loader.py` loads one, and `resumption.py` chooses among those of all replicas.
`_lifecycle` decides when to save.
"""
