"""How a launcher's daemon starts when another launcher on the machine wants the same ports.

The daemon is real, and the other launcher is simulated. A free port stands for the status page's
default one.
"""

import pathlib
import socket
import tempfile
import unittest
from unittest import mock

from daemons import BUILD
from weightmesh.launcher.arguments import command_line
from weightmesh.launcher.node import node
from weightmesh.launcher.host.addresses import try_port
from weightmesh.launcher.node.job_link import JobLink
from weightmesh.launcher.node.ports import Hosts
from weightmesh.launcher.arguments.request import make_request

WEIGHTMESHD = BUILD / "bin/weightmeshd"
HOST = "127.0.74.75"  # on 127.0.0.1, tests that run meanwhile might take the ports


class Ports(unittest.TestCase):
    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(mock.patch.object(node, "LOOPBACK", HOST))
        self.enterContext(mock.patch.object(node, "PAGE_PORT", try_port(HOST, 0)))

    def start(self, program):
        request = make_request(command_line.parse(["run", "true"], "1"), {})
        job, hosts = JobLink(machine="1", opens=True, trainers=1), Hosts(HOST, HOST)
        self.addCleanup(job.close)
        ports = (try_port(HOST, 0) for _ in range(2))
        started = node.Node(program, self.folder, request, hosts, ports, [], job)
        self.addCleanup(lambda: started.daemon.kill())
        return started

    def failing_once(self, error):
        """Returns a program that ends with `error` at its first start, and then is the daemon."""
        program = self.folder / "weightmeshd"
        program.write_text(
            f'#!/bin/sh\n[ -e "$0.failed" ] && exec "{WEIGHTMESHD}" "$@"\n'
            f'touch "$0.failed"; echo "weightmeshd: {error}"; exit 1\n'
        )
        program.chmod(0o700)
        return program

    def test_the_start_is_repeated_if_a_port_was_taken_only_for_a_moment(self):
        error = "it was refused, although the port is free now"
        self.assertTrue(error.encode() in WEIGHTMESHD.read_bytes(), "the daemon's text has changed")
        self.assertIsNone(self.start(self.failing_once(error)).daemon.poll())

    def test_the_start_is_not_repeated_after_another_error(self):
        with self.assertRaisesRegex(RuntimeError, "unknown option"):
            self.start(self.failing_once("unknown option"))

    def test_a_daemon_restarts_although_another_job_has_taken_the_port_of_its_page(self):
        started = self.start(WEIGHTMESHD)
        started.show_warnings()
        self.assertIn(f":{node.PAGE_PORT}", started.page)
        started.daemon.kill()
        with socket.create_server((HOST, node.PAGE_PORT)), mock.patch.object(node, "say"):
            started.watch()
        self.assertIsNone(started.daemon.poll())


if __name__ == "__main__":
    unittest.main()
