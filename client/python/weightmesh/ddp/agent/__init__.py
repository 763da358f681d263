"""The process that takes the place of torchrun on one machine. It runs no training code.

agent.py starts and restarts the ranks, and hub.py merges their requests into one for the daemon.
"""
