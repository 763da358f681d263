"""Daemons serve every metric that the dashboard and the alerts of deploy/grafana name."""

import pathlib
import re
import subprocess
import sys
import time
import urllib.request

import numpy

CHECKOUT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(CHECKOUT / "tests/python"))

from daemons import BUILD, DaemonTest  # noqa: E402

import weightmesh  # noqa: E402


class Metrics(DaemonTest):
    def start_trainer_with_checkpoint(self):
        """Returns the URL of its daemon's page. That daemon has a certificate."""
        folder = self.new_folder()
        subprocess.check_output([BUILD / "bin/weightmeshctl", "certificates", "new", folder, "--peer=a"])
        daemon, path = self.start_daemon(f"--tls={folder}/peer/a", http="127.0.0.1:0"), folder / "run.npz"
        model = [numpy.zeros(100, "f4")]
        self.enterContext(weightmesh.Mesh(model, "run", socket_path=daemon.socket, checkpoint=path))
        return re.search(r"(http://\S+) shows the mesh", daemon.log.read_text())[1] + "/"

    def test_all_that_are_named_are_served(self):
        files = (CHECKOUT / "deploy/grafana" / name for name in ("dashboard.json", "alerts.yaml"))
        text = "".join(file.read_text() for file in files)
        missing = set(re.findall(r"\b(?:weightmesh|process)_[a-z_]+", text))
        self.assertTrue(missing)
        pages = [self.start_letter_mesh(options=["--local-steps=auto"])]
        pages.append(self.start_trainer_with_checkpoint())
        end = time.monotonic() + 60
        fetch = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
        while missing and time.monotonic() < end:
            time.sleep(0.2)
            for page in pages:
                with fetch(page + "metrics", timeout=60) as answer:
                    missing -= set(re.findall(r"^\w+", answer.read().decode(), re.MULTILINE))
        self.assertEqual(missing, set())
