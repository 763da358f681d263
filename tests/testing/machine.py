"""Skips a test that needs more than this machine allows. machine.sh has the names of the needs."""

import functools
import importlib.util
import pathlib
import subprocess
import unittest

_NOT_MET = 77


@functools.lru_cache(maxsize=None)
def _lack(need):
    if need.startswith("module:"):
        name = need.partition(":")[2]
        return "" if importlib.util.find_spec(name) else f"this Python has no module {name}"
    script = pathlib.Path(__file__).with_name("machine.sh")
    done = subprocess.run(["bash", script, need], stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode != _NOT_MET:
        done.check_returncode()
    return done.stdout.strip()


def lack(*names):
    """Why the first unmet need is not met. Empty if all are met."""
    return next(filter(None, map(_lack, names)), "")


def needs(*names):
    """A decorator for a test or its class. Besides those of machine.sh, "module:NAME" is a need."""
    reason = lack(*names)
    return unittest.skipIf(reason, reason)
