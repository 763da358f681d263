"""Skips a test that needs more than this machine allows. machine.sh has the names of the needs."""

import functools
import os
import pathlib
import subprocess
import sys
import unittest

_NOT_MET = 77


@functools.lru_cache(maxsize=None)
def _lack(need):
    script = pathlib.Path(__file__).with_name("machine.sh")
    environment = {**os.environ, "PYTHON": sys.executable}
    done = subprocess.run(["bash", script, need], env=environment, capture_output=True, text=True)
    if done.returncode != _NOT_MET:
        done.check_returncode()
    return done.stdout.strip()


def lack(*names):
    """Why the first unmet need is not met. Empty if all are met."""
    return next(filter(None, map(_lack, names)), "")


def needs(*names):
    """A decorator for a test or its class."""
    reason = lack(*names)
    return unittest.skipIf(reason, reason)
