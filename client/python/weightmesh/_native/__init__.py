"""The calls of libweightmesh.so, and what their results mean."""
