"""Decides when a trainer saves and exits, and handles the signals that ask for that.

A trainer saves periodically, when an operator runs `weightmesh checkpoint` or `weightmesh stop`,
and on SIGTERM, SIGUSR1 or Ctrl-C. All of that happens between two steps, so signals are deferred
until the checkpoint is written.

Start with controller.py. `_checkpoint` assembles what is saved.
"""
