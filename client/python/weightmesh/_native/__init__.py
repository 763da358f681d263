"""The ctypes bindings of libweightmesh.so. Each module mirrors a header in include/weightmesh."""
