"""The command `weightmesh run`: it starts a daemon and trainers, watches them, and cleans up.

`launch` has the steps in their order. client/docs/launcher.md is the manual.
"""
