"""The format of a checkpoint, and how it is read and written on disks and in object stores.

Start with format.py. draft.py and upload.py replace a file atomically, and lease.py lets one
writer in at a time. `_checkpoint` decides what is written, and whose file counts.
"""
