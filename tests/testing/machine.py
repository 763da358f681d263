"""Skips a Python test if this machine lacks something that the test needs.

Write `@needs("networks", "module:torch")`, for example. machine.sh defines the names and tries
each, so that all kinds of tests are skipped by the same rules.
"""

import functools
import os
import pathlib
import subprocess
import sys
import unittest

# The exit status of machine.sh for a need that is not met.
_NOT_MET = 77


@functools.cache
def _lack(need):
    script = pathlib.Path(__file__).with_name("machine.sh")
    environment = {**os.environ, "PYTHON": sys.executable}
    done = subprocess.run(["bash", script, need], env=environment, capture_output=True, text=True)
    if done.returncode != _NOT_MET:
        done.check_returncode()
    return done.stdout.strip()


def lack(*names):
    """Returns the reason why the first unmet need is not met, or "" if all are met."""
    return next(filter(None, map(_lack, names)), "")


def needs(*names):
    """Returns a decorator that skips a test or its class unless all needs are met."""
    reason = lack(*names)
    return unittest.skipIf(reason, reason)
