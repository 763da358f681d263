"""Callbacks that take the trainers of frameworks into the mesh.

    from weightmesh.integrations.transformers import MeshCallback
    from weightmesh.integrations.lightning import MeshCallback

    Trainer(..., callbacks=[MeshCallback(run_id="gpt-7", replicas_min=4)])

Each module imports its own framework. This package imports none.
"""
