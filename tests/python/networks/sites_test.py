"""Tests daemons at several network sites: NAT, relays, encryption, and paths that fail.

Nothing here depends on the machine's speed. sites_timing_test.py adds the checks that do.

A *site* is a network namespace with a real daemon, possibly behind a NAT router. A daemon that only
*dials out* accepts no connection, so two of those need a third as a *relay*. A *path* is a
transport for weights: TCP, or the encrypted gRPC *stream*. A *seed* is the address by which a
daemon first finds the mesh, and the *doctor* is weightmeshctl's diagnosis.
"""

import re
import signal
import subprocess
import sys
import time

from daemons import DaemonTest
from machine import needs
from networks.site_training import MARK, Training, eventually

# isort: split
from machines import address
from sites import CONTROL_PORT, DATA_PORT, OUTER_PORT, PRIVATE, Certified, Site, Sites

# A packet sniffer. It counts the bytes between the sites, and the unencrypted weights among them,
# which it recognizes by the known value MARK.
CAPTURE = f"""
import signal, socket
signal.signal(signal.SIGINT, signal.default_int_handler)
tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
seen = marks = 0
print("listening", flush=True)
try:
    while True:
        packet = tap.recv(1 << 17)
        seen += len(packet)
        marks += packet.count({MARK.tobytes() * 4!r})
except KeyboardInterrupt:
    print(seen, marks)
"""


def paths(daemons, k):
    return {(link["transport"], link["encrypted"]) for link in daemons.links(k)}


def relays(daemons, k):
    devices = [link["device"] for link in daemons.links(k)]
    return [device.split()[1] for device in devices if device.startswith("relay ")]


class Capture:
    def __init__(self, sites):
        command = [sys.executable, "-c", CAPTURE]
        self._process = sites.start_in_internet(command, stdout=subprocess.PIPE)
        self._process.stdout.readline()

    def bytes_and_marks(self):
        self._process.send_signal(signal.SIGINT)
        return [int(word) for word in self._process.stdout.read().split()]


@needs("networks", "iptables")
class SitesTest(DaemonTest):
    def build(self, kinds, plaintext=False):
        self.sites = self.enter_machines(Sites(kinds))
        self.daemons = Certified(self.sites, plaintext)

    def start(self, kinds, *flags, plaintext=False, seed=""):
        self.build(kinds, plaintext)
        for k in range(len(kinds)):
            self.sites.start_at_site(self.daemons, k, *flags, seed=seed)

    def logs(self):
        return "\n".join(f"--- {k}\n{self.daemons.log(k)}" for k in self.daemons.processes)

    def assert_all_arrives(self, training, rounds=20):
        self.assertTrue(training.recovers(rounds), self.logs())

    def assert_no_suspicion(self, words, log):
        """Does nothing here, because a busy host can make a daemon look dead.

        The timing test checks.
        """


class Translation(SitesTest):
    def test_five_daemons_train_one_model_and_outlive_their_relay(self):
        self.start([Site.OPEN, Site.OPEN, Site.ONE_TO_ONE, Site.DIALS_OUT, Site.DIALS_OUT])
        capture = Capture(self.sites)
        with Training(self.sites) as training:
            self.assert_all_arrives(training, rounds=40)
            for k in range(5):
                self.assertEqual(paths(self.daemons, k), {("stream", True)})
            self.assert_no_suspicion(" is dead", self.logs())
            seen, marks = capture.bytes_and_marks()
            self.assertGreater(seen, 10**6)
            self.assertEqual(marks, 0)

            [relay] = relays(self.daemons, 3)
            killed = [f"{address(k)}:{CONTROL_PORT}" for k in range(3)].index(relay)
            self.daemons.processes[killed].kill()
            training.kill(killed)
            self.assertTrue(training.recovers(), self.logs())
            self.assertTrue(eventually(lambda: relays(self.daemons, 3) not in ([], [relay])))
            self.assert_all_arrives(training)
            models = training.final_models()
        self.assertNotIn(None, models)
        self.assertAlmostEqual(min(models), max(models), places=3)

    def test_one_mapped_port_is_enough_and_the_doctor_blames_no_firewall(self):
        self.start([Site.MAPPED, Site.MAPPED], plaintext=True, seed=f"{address(0)}:{OUTER_PORT}")
        with Training(self.sites) as training:
            self.assert_all_arrives(training)
        [link] = self.daemons.links(0)
        self.assertEqual((link["transport"], link["encrypted"]), ("stream", False))
        self.assertIn(f"the address {PRIVATE}:{CONTROL_PORT} behind", link["reason"])
        found = self.daemons.ctl(0, "doctor")
        self.assertIn(f"sees this machine as {address(0)}", found)
        self.assertIn("All is well", found)
        self.assertNotIn("firewall", found + self.logs())

    def test_a_seed_behind_a_mapping_that_it_does_not_advertise(self):
        self.build([Site.MAPPED, Site.DIALS_OUT])
        self.daemons.start(0, host=PRIVATE, seed=f"{PRIVATE}:{CONTROL_PORT}")
        self.daemons.start(1, host="127.0.0.1", seed=f"{address(0)}:{OUTER_PORT}")
        with Training(self.sites) as training:
            self.assert_all_arrives(training)
        self.assertIn("All is well", self.daemons.ctl(1, "doctor"))

    def test_a_daemon_that_dials_out_may_restart(self):
        self.start([Site.OPEN, Site.DIALS_OUT, Site.DIALS_OUT])
        with Training(self.sites) as training:
            self.assert_all_arrives(training)
            self.daemons.processes[2].kill()
            self.sites.start_at_site(self.daemons, 2)
            self.assertTrue(training.recovers(), self.logs())

    def test_streams_come_back_after_a_router_has_forgotten_them(self):
        self.start([Site.OPEN, Site.DIALS_OUT])
        # Only connections that begin with this mark pass. A new mark makes the router forget all.
        self.sites.iptables(1, "-A FORWARD -p tcp --syn -j CONNMARK --set-mark 1")
        self.sites.iptables(1, "-A FORWARD -m connmark --mark 1 -j ACCEPT")
        with Training(self.sites) as training:
            self.assert_all_arrives(training)
            self.sites.iptables(1, "-R FORWARD 1 -p tcp --syn -j CONNMARK --set-mark 2")
            self.sites.iptables(1, "-R FORWARD 2 -m connmark ! --mark 2 -j DROP")
            # The failure detector may notice it before a call does.
            self.assertTrue(eventually(lambda: re.search(" is (silent|dead)", self.daemons.log(0))))
            self.assertTrue(training.recovers(), self.logs())

    def test_a_relay_keeps_its_limit(self):
        self.start([Site.OPEN, Site.DIALS_OUT, Site.DIALS_OUT], "--relay-mbit-max=16")
        with Training(self.sites, members=[1, 2]) as training:
            self.assert_all_arrives(training, rounds=2)
            began, before = time.monotonic(), self.sites.sent_bytes(0)
            self.assert_all_arrives(training, rounds=8)
            sent, seconds = self.sites.sent_bytes(0) - before, time.monotonic() - began
        self.assertLess(sent, 1.1 * 2e6 * seconds + 10**6)
        for k in range(3):
            # Before the run starts, a daemon may still be searching for its route. Later it would
            # be silent only if its calls had to wait behind the weights.
            while_training = self.daemons.log(k).partition("run between-sites starts")[2]
            self.assertTrue(while_training)
            self.assert_no_suspicion(" is silent", while_training)


class Paths(SitesTest):
    def test_tcp_is_left_when_it_dies_and_taken_again_when_it_is_back(self):
        self.start([Site.OPEN, Site.OPEN], plaintext=True)
        with Training(self.sites) as training:
            self.assert_all_arrives(training)
            self.assertTrue(eventually(lambda: paths(self.daemons, 0) == {("tcp", False)}))
            rule = f"INPUT -p tcp -m multiport ! --ports {CONTROL_PORT} -j DROP"
            for k in range(2):
                self.sites.iptables(k, f"-A {rule}")
            self.assertTrue(eventually(lambda: paths(self.daemons, 0) == {("stream", False)}))
            self.assertTrue(training.recovers(), self.logs())
            self.assertIn(f"its data port {address(1)}:{DATA_PORT} does not", self.daemons.log(0))
            for k in range(2):
                self.sites.iptables(k, f"-D {rule}")
            self.assertTrue(eventually(lambda: paths(self.daemons, 0) == {("tcp", False)}))
            self.assertTrue(training.recovers(), self.logs())

    def test_weights_go_in_the_clear_only_between_daemons_that_both_allow_it(self):
        self.build([Site.OPEN] * 3)
        self.daemons.start(0, "--insecure-tcp-weights")
        self.daemons.start(1, "--insecure-tcp-weights")
        self.daemons.start(2, "--require-encryption")
        capture = Capture(self.sites)
        with Training(self.sites) as training:
            self.assert_all_arrives(training)
            both = {("tcp", False), ("stream", True)}
            self.assertTrue(eventually(lambda: paths(self.daemons, 0) == both))
            self.assert_all_arrives(training)
        self.assertEqual(paths(self.daemons, 2), {("stream", True)})
        self.assertGreater(capture.bytes_and_marks()[1], 0)

    def test_log_and_doctor_find_the_size_of_the_packets_that_vanish(self):
        self.start([Site.OPEN, Site.OPEN])
        self.assertTrue(eventually(lambda: "is in the mesh" in self.daemons.log(0)))
        self.sites.iptables(1, "-A INPUT -i wire -m length --length 1401:65535 -j DROP")
        with Training(self.sites):
            found = self.daemons.ctl(0, "doctor")
            self.assertIn("packets of 1420 bytes vanish on the way there", found)
            self.assertIn("mtu 1400", found)
            self.assertTrue(eventually(lambda: "mtu 1400" in self.daemons.log(0)), self.logs())
        self.assertNotIn("firewall", found + self.logs())
