"""Runs the examples of deploy/docs/grpc.md. It fetches grpcurl and grpcio into the user's cache.

The examples are read from the page, and call a real daemon with TLS. Its certificate authority is
either random, or derived from a job's secret token. A *viewer's* certificate may only read.
"""

import os
import pathlib
import re
import subprocess
import sys
import unittest

from daemons import CHECKOUT
from manual.daemon_name_test import FROM_TOKEN, PAGE, TlsTest

sys.path.insert(0, str(CHECKOUT / "deploy/wheel"))

import conda_forge  # noqa: E402

CACHE = pathlib.Path(os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache")
CLIENTS = CACHE / "weightmesh/grpc-clients"
PYTHON = CLIENTS / "venv/bin/python"
GRPCURL = re.search(r"(?s)## From grpcurl\n.*?```sh\n(.*?)```", PAGE)[1]
SCRIPT = re.search(r"(?s)```python\n(.*?)```", PAGE)[1]


def setUpModule():
    if (CLIENTS / "grpcurl/complete").exists():
        return
    packages = re.search(r"`pip install (.*?)`", PAGE)[1].split()
    subprocess.check_call([sys.executable, "-m", "venv", CLIENTS / "venv"])
    subprocess.check_call([PYTHON, "-m", "pip", "install", "-q", conda_forge.FETCHER, *packages])
    subprocess.check_call([PYTHON, "-B", conda_forge.__file__, CLIENTS / "grpcurl", "grpcurl"])


class Clients(TlsTest):
    def run_example(self, command, daemon, certificate):
        path = f"{CLIENTS}/grpcurl/bin:{os.environ['PATH']}"
        environment = {"PATH": path, "DAEMON": daemon.address, "TLS": str(certificate)}
        return subprocess.run(command, env=environment, capture_output=True, text=True)

    def outputs(self, *command):
        """Yields the daemon's address and the command's output, for each kind of authority."""
        for options in (), FROM_TOKEN:
            tls = self.certify(*options)
            daemon = self.start_daemon(f"--tls={tls}/peer/a")
            done = self.run_example(command, daemon, tls / "viewer/you")
            self.assertEqual(done.returncode, 0, done.stderr)
            yield daemon.address, done.stdout

    def test_grpcurl_verifies_the_daemon_and_calls_it(self):
        self.assertNotIn("insecure", GRPCURL)
        for address, output in self.outputs("bash", "-ec", GRPCURL):
            self.assertIn(f'": "{address}"', output)
            for method in re.findall(r"`(\w+)`(?=.* \| (?:any|`operator`) \|)", PAGE):
                self.assertIn(f"weightmesh.v1.MeshService.{method}\n", output)

    def test_so_does_python(self):
        for address, output in self.outputs(PYTHON, "-c", SCRIPT):
            self.assertIn(f"{address} reachable\n", output)
            self.assertIn(f'control_address: "{address}"', output)

    def test_grpcurl_refuses_another_mesh_and_a_viewer_may_not_drain(self):
        tls = self.certify()
        daemon = self.start_daemon(f"--tls={tls}/peer/a")
        drain = f"{GRPCURL.splitlines()[0]}\ncall $DAEMON weightmesh.v1.MeshService/Drain"
        for own, text in (tls, "PermissionDenied"), (self.certify(), "unknown authority"):
            done = self.run_example(["bash", "-ec", drain], daemon, own / "viewer/you")
            self.assertIn(text, done.stderr)


if __name__ == "__main__":
    unittest.main()
