"""The ctypes bindings of libweightmesh.so, the C library that talks to the local daemon.

Each module mirrors a header in include/weightmesh.
"""
