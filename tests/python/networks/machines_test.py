"""Tests that the machines of client/python/examples/machines.py leave no process behind.

Those machines are network namespaces, which many tests and benchmarks use. A process that has left
its parent's session must still be killed when its machine ends.
"""

import subprocess
import sys
import unittest

from daemons import CHECKOUT
from launcher.launches import read_process
from machine import needs

sys.path.insert(0, str(CHECKOUT / "client/python/examples"))

from machines import Machines  # noqa: E402


def start_detached(machines, machine):
    """Starts a process in a session of its own, as the launcher does, and returns its pid."""
    command = ["setsid", "--fork", "sh", "-c", "echo $$; sleep 60; :"]
    return int(machines.start(machine, command, stdout=subprocess.PIPE).stdout.readline())


def running(pids):
    return [bool(read_process(pid, "cmdline")) for pid in pids]


@needs("networks")
class Ending(unittest.TestCase):
    def test_detached_processes_end_with_their_machine(self):
        with Machines(2, mbit=0) as machines:
            pids = [start_detached(machines, k) for k in range(2)]
            machines.kill(0)
            self.assertEqual(running(pids), [False, True])
        self.assertEqual(running(pids), [False, False])


if __name__ == "__main__":
    unittest.main()
