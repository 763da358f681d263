"""Assembles the checkpoints of a Mesh, and chooses the one from which a job resumes.

A Mesh is one *replica* of the model, which trains together with others in a *run*. A *job* is one
training across all its restarts. Several replicas may share one checkpoint path, or each may have
its own disk, so this package decides whose file counts and who may overwrite it.

saver.py writes a checkpoint. At the start loader.py loads one, and resumption.py chooses among
those of all replicas. `_storage` has the formats, and `_lifecycle` decides when to save.
"""
