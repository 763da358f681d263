"""Runs a torchrun script unchanged, for `weightmesh run --ddp`. It has no public names.

On each machine an *agent* takes the place of torchrun's: `agent`, `hub` and `seat`. In each rank,
`boot` makes `import torch` install the `hooks`, which lead to `rank`.
"""
