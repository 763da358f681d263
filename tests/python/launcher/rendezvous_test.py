"""Tests how often a launcher probes a job that it has not found yet. The clock is a fake."""

import unittest
from unittest import mock

import meshes  # noqa: F401
from weightmesh._base.messages import Stop
from weightmesh.launcher import rendezvous
from weightmesh.launcher.host.addresses import Address
from weightmesh.launcher.node.handshakes import HandshakeResult


def times_of_probes(answer, seconds):
    now, times = 0.0, []

    def sleep(pause):
        nonlocal now
        now += pause

    def contact(member):
        times.append(round(now))
        return answer

    clock = mock.Mock(monotonic=lambda: now, sleep=sleep)
    job, marker = mock.Mock(flag=lambda name: False), mock.Mock(has_appeared=False, exists=bool)
    with mock.patch.multiple(rendezvous, time=clock, say=mock.DEFAULT):
        waiting = rendezvous.Rendezvous([Address("::1", 1)], mock.Mock(contact=contact), seconds)
        with unittest.TestCase().assertRaises(Stop):
            waiting.await_job(mock.Mock(), job, None, marker)
    return times


class Probes(unittest.TestCase):
    def test_a_member_that_may_be_overloaded_is_probed_ever_more_rarely(self):
        silent = HandshakeResult(problem="no answer")
        self.assertEqual(times_of_probes(silent, 200), [0, 3, 12, 39, 120, 200])

    def test_a_closed_port_is_tried_again_soon(self):
        closed = HandshakeResult(problem="refused", is_closed=True)
        self.assertEqual(times_of_probes(closed, 35), [0, 3, 12, 21, 30, 35])
