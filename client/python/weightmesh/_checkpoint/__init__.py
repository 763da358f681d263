"""Checkpoints. format.py describes them."""
