"""Tests that the certificates, tokens and end markers of earlier releases still work.

All machines of a job derive their certificate authority and their run's name from the *token*.
"""

import json
import subprocess
import unittest

from stored_samples import copy_sample

from daemons import BUILD, DaemonTest
from launcher.jobs import JOB_IS_OVER
from launcher.launcher_test import LauncherTest, python
from launcher.launches import eventually

TOKEN = "860a97f/job.token"
RUN_OF_TOKEN = "job-0320c6c178f4"


def ctl(*words):
    return subprocess.run([BUILD / "bin/weightmeshctl", *words], capture_output=True, text=True)


def ask(daemon, certificate):
    options = f"--daemon={daemon.address}", f"--tls={certificate}", "--timeout-ms=60000"
    return ctl(*options, "--output=json", "topology")


class Certificates(DaemonTest):
    def certify(self, folder, *options):
        done = ctl("certificates", "new", folder, *options)
        self.assertEqual(done.returncode, 0, done.stderr)

    def assert_form_a_mesh(self, first_peer, second_peer, operator):
        """Asserts that daemons with these certificates connect, and both answer the operator."""
        first = self.start_daemon(f"--tls={first_peer}")
        second = self.start_daemon(f"--tls={second_peer}", f"--seed={first.address}")

        def knows_both(daemon):
            done = ask(daemon, operator)
            self.assertEqual(done.returncode, 0, done.stderr)
            nodes = json.loads(done.stdout)["nodes"]
            found = {each["info"]["control_address"] for each in nodes if each["reachable"]}
            return found == {first.address, second.address}

        eventually(lambda: knows_both(first) and knows_both(second), second.log.read_text)

    def test_certificates_without_a_dns_name_connect_daemons_and_an_operator(self):
        tls = copy_sample("900f943/tls", self.new_folder())
        self.assert_form_a_mesh(tls / "peer/node-a", tls / "peer/node-b", tls / "operator/admin")

    def test_the_stored_authority_admits_a_new_machine(self):
        tls = copy_sample("900f943/tls", self.new_folder())
        self.certify(tls, "--peer=node-c")
        self.assert_form_a_mesh(tls / "peer/node-a", tls / "peer/node-c", tls / "operator/admin")

    def test_a_token_still_gives_the_same_authority(self):
        folder = self.new_folder()
        old, token = copy_sample("6522e8a5/token_tls", folder), copy_sample(TOKEN, folder)
        self.certify(folder, "--peer=node-b", f"--secret-file={token}")
        self.assert_form_a_mesh(old / "peer/node-a", folder / "peer/node-b", old / "operator/admin")


class Tokens(LauncherTest):
    def setUp(self):
        super().setUp()
        self.token = copy_sample(TOKEN, self.folder)

    def open_job(self):
        options = f"--token-file={self.token}", "--replicas=1", "--address=127.0.0.1", "--port=0"
        return self.launch(*options, *python("tell('ready', **os.environ)"), cwd=self.folder)

    def test_a_token_file_still_names_the_same_run(self):
        launch = self.open_job()
        self.assertEqual(launch.events("ready")[0]["WEIGHTMESH_RUN_ID"], RUN_OF_TOKEN)
        self.assert_ends(launch, 0)

    def test_an_end_marker_keeps_the_finished_job_from_starting_again(self):
        marker = copy_sample("6522e8a5/job.token.ended", self.folder)
        launch = self.open_job()
        self.assert_ends(launch, JOB_IS_OVER, "the job has ended")
        self.assertEqual(launch.output(), "")
        self.assertFalse(marker.exists())


if __name__ == "__main__":
    unittest.main()
