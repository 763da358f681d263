"""Reads and writes the checkpoints of a Mesh, on disks and in object stores.

Start with `format.py`, which defines the file format. `saver.py` writes a checkpoint, and
`resumption.py` chooses and loads one at the start. `_lifecycle` decides when to save.
"""
