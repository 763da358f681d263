"""Runs a torchrun script unchanged, for `weightmesh run --ddp`. It has no public names.

On each machine an *agent* takes the place of torchrun's: see `agent`, `hub` and `daemon_client`.
In each rank, `boot` makes `import torch` install the `hooks`, which report to a `rank.Rank`.
client/ARCHITECTURE.md lists the rules that these modules implement.
"""
