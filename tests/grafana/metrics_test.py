"""Daemons serve every metric that the dashboard and the alerts of deploy/grafana name."""

import pathlib
import re
import sys
import time
import urllib.request

CHECKOUT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(CHECKOUT / "tests/python"))

from daemons import DaemonTest  # noqa: E402


class Metrics(DaemonTest):
    def test_all_that_are_named_are_served(self):
        files = (CHECKOUT / "deploy/grafana" / name for name in ("dashboard.json", "alerts.yaml"))
        text = "".join(file.read_text() for file in files)
        missing = set(re.findall(r"\b(?:weightmesh|process)_[a-z_]+", text))
        self.assertTrue(missing)
        url = self.start_letter_mesh(options=["--local-steps=auto"]) + "metrics"
        end = time.monotonic() + 60
        fetch = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
        while missing and time.monotonic() < end:
            time.sleep(0.2)
            with fetch(url, timeout=60) as answer:
                missing -= set(re.findall(r"^\w+", answer.read().decode(), re.MULTILINE))
        self.assertEqual(missing, set())
