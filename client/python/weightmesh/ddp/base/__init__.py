"""What all parts of `--ddp` use: errors, keys of collectives, and the connection to the daemon.

internals.py lists the private names of PyTorch on which the hooks depend, and patching.py replaces
functions.
"""
