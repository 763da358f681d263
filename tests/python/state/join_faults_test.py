"""Tests that a joiner still gets its state if the sender dies or the link breaks halfway.

The machines are three network namespaces with real daemons. The state is large enough to take
seconds, so the test can inject a fault in the middle of the transfer. The *donor* is the replica
that sends it. The two training replicas run this file as their script.
"""

import subprocess
import sys
import threading
import time

import numpy
from daemons import CHECKOUT, DaemonTest
from machine import needs
from meshes import SECONDS_MAX

import weightmesh

sys.path.insert(0, str(CHECKOUT / "client/python/examples"))

from machines import Machines, configure  # noqa: E402

STATE_BYTES = 40_000_000  # 3 s over a link


class Moments:
    def __init__(self, count):
        self.values = numpy.arange(count)

    def state_dict(self):
        return {"values": self.values}

    def load_state_dict(self, state):
        self.values = state["values"]


def enter(name, socket, moments, value):
    model = {"w": numpy.full(1000, value, "f4")}
    options = {"replica_name": name, "socket_path": socket, "state": {"moments": moments}}
    return weightmesh.Mesh(model, "run", replicas_min=2, start_step=0, **options), model["w"]


def train(name, socket):
    with enter(name, socket, Moments(STATE_BYTES // 8), 7)[0] as mesh:
        for step in mesh.until(10**9):
            if step == 5:
                print("trains", flush=True)
            time.sleep(0.02)
            mesh.step()


@needs("networks")
class JoinFaults(DaemonTest):
    """Machines 0 and 1 train, and machine 2 joins."""

    def setUp(self):
        machines = self.machines = self.enter_machines(Machines(3, mbit=100))
        machines.start_daemons()
        self.trainers = [
            self.start_process(
                [sys.executable, __file__, f"r{k}", machines.socket(k)], stdout=subprocess.PIPE
            )
            for k in range(2)
        ]
        for trainer in self.trainers:
            self.assertEqual(trainer.stdout.readline(), b"trains\n")

    def join(self, fault):
        """Calls fault(donor) when half of the state is sent.

        Returns the bytes that the joiner's machine has received, as a multiple of STATE_BYTES.
        That is about 1 if the transfer has resumed, and about 1.5 if it has begun again.
        """
        moments, had_arrived = Moments(0), []

        def disturb():
            end = time.monotonic() + SECONDS_MAX
            while not had_arrived and time.monotonic() < end:
                surplus = self.machines.sent_bytes(1) - self.machines.sent_bytes(0)
                if abs(surplus) > STATE_BYTES / 2:
                    had_arrived.append(len(moments.values) > 0)
                    donor = 1 if surplus > 0 else 0
                    fault(donor)
                time.sleep(0.05)

        thread = threading.Thread(target=disturb)
        thread.start()
        self.addCleanup(thread.join)
        mesh, weights = enter("joiner", self.machines.socket(2), moments, 0)
        with mesh:
            self.assertEqual((mesh.status, set(weights), had_arrived), ("training", {7}, [False]))
        numpy.testing.assert_array_equal(moments.values, numpy.arange(STATE_BYTES // 8))
        counter = "cat", "/sys/class/net/wire/statistics/rx_bytes"
        received = self.machines.start(2, counter, stdout=subprocess.PIPE).communicate()[0]
        return int(received) / STATE_BYTES

    def set_link(self, machine, state):
        configure(f"ip -n {self.machines._hub} link set port{machine} {state}")

    def test_another_replica_sends_the_state_if_the_donor_dies(self):
        self.assertGreater(self.join(lambda donor: self.trainers[donor].kill()), 1.2)

    def test_another_replica_sends_the_state_if_the_donors_machine_vanishes(self):
        self.assertGreater(self.join(lambda donor: self.set_link(donor, "down")), 1.2)

    def test_the_transfer_resumes_after_the_link_was_down(self):
        def break_link(_donor):
            self.set_link(2, "down")
            time.sleep(10)  # the daemons close the connection, and take each other for dead
            self.set_link(2, "up")

        self.assertLess(self.join(break_link), 1.2)


if __name__ == "__main__":
    train(*sys.argv[1:])
