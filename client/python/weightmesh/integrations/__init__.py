"""Callbacks that turn the Trainer of transformers or Lightning into a weightmesh replica.

A *replica* is one of several copies of a model that train together, usually one on each machine.

    from weightmesh.integrations.transformers import MeshCallback
    from weightmesh.integrations.lightning import MeshCallback

    Trainer(..., callbacks=[MeshCallback(run_id="gpt-7", replicas_min=4)])

Each of the two modules imports its framework. This package itself imports neither.
"""
