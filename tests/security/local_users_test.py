"""Which users of its own machine a daemon without a certificate answers, and which it calls."""

import json
import unittest

from shared_machines import Place, SharedMachines

# isort: split
from launcher.launches import eventually
from machines import address

SERVICE, MEMBER = Place(0, "weightmesh"), Place(0, "member")
STRANGER, PROMETHEUS = Place(0, "stranger"), Place(0, "prometheus")
PAGE = "127.0.0.1:7475"


class LocalUsers(SharedMachines):
    def count_daemons(self, daemon):
        topology = self.ctl(daemon.place, f"--daemon={daemon.address}", "--output=json", "topology")
        return len(json.loads(topology.output())["nodes"])

    def test_root_and_the_attach_group_steer_and_read(self):
        self.daemon(SERVICE, "--attach-group=weightmesh")
        for place in Place(0, "root"), MEMBER:
            self.assertEqual(self.get(place, PAGE, "/metrics")[0], 200)
            self.assertEqual(self.ctl(place, "drain").wait(), 0)

    def test_a_refused_user_learns_the_cause_and_the_cure(self):
        daemon = self.daemon(SERVICE, "--attach-group=weightmesh")
        for name in "127.0.0.1:7473", "localhost:7473":
            refused = self.ctl(STRANGER, f"--daemon={name}", "topology")
            self.assertRegex(refused.errors(), "refuses user 4712.* user 4710.*join that group")
        self.assertEqual(daemon.errors().count("a connection of user 4712 was refused"), 1)
        status, body = self.get(STRANGER, PAGE, "/")
        self.assertEqual(status, 403)
        self.assertRegex(body, "user 4712 may not read.*group weightmesh.*--http-group")

    def test_the_http_group_reads_the_metrics_and_cannot_steer(self):
        self.daemon(SERVICE, "--http-group=prometheus")
        self.assertEqual(self.get(PROMETHEUS, PAGE, "/metrics")[0], 200)
        self.assertEqual(self.get(STRANGER, PAGE, "/metrics")[0], 403)
        self.assertEqual(self.ctl(PROMETHEUS, "drain").wait(), 1)

    def test_a_daemon_does_not_call_a_seed_that_another_user_has_opened(self):
        lure = self.daemon(STRANGER, "--insecure-plaintext")
        own = self.daemon(SERVICE, "--listen=127.0.0.1:0", f"--seed={lure.address}")
        own.says("127.0.0.1:7473 belongs to user 4712 and is not called")
        self.assertEqual(self.count_daemons(lure), 1)

    def test_two_users_of_one_group_share_a_mesh(self):
        first = self.daemon(SERVICE, "--attach-group=weightmesh")
        options = "--listen=127.0.0.1:0", f"--seed={first.address}", "--attach-group=weightmesh"
        self.train([first, self.daemon(MEMBER, *options)])
        self.assertNotIn(" warning ", self.logs())

    def test_insecure_plaintext_admits_everybody(self):
        first = self.daemon(SERVICE, "--insecure-plaintext")
        self.daemon(
            STRANGER, "--insecure-plaintext", "--listen=127.0.0.1:0", f"--seed={first.address}"
        )
        eventually(lambda: self.count_daemons(first) == 2, self.logs)
        self.assertEqual(self.get(STRANGER, PAGE, "/metrics")[0], 200)
        self.assertEqual(self.ctl(STRANGER, "drain").wait(), 0)

    def test_a_remote_reader_does_not_pass_for_the_owner_of_a_local_port(self):
        """Its source port is one on which root listens at the daemon's machine."""
        self.daemon(Place(0, "root"), "--http=0.0.0.0:7475")
        request = f"""
import http.client
connection = http.client.HTTPConnection("{address(0)}", 7475, source_address=("", 7475))
connection.request("GET", "/metrics")
print(connection.getresponse().status)
"""
        self.assertEqual(self.output(Place(1, "root"), "/usr/bin/python3", "-c", request), "403\n")


class LocalUsersInASandbox(LocalUsers):
    has_sock_diag = False


if __name__ == "__main__":
    unittest.main()
