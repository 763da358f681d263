"""Decides when a trainer saves and exits, and handles the signals that ask for that.

Start with controller.py. `_checkpoint` has the file formats and the storage.
"""
