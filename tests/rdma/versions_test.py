"""Tests that daemons with UCX 1.13 (OLD) and 1.22 (NEW) can train together without RDMA.

Debian and the image for GPUs ship these two releases. The daemons run in two virtual machines, and
should use UCX's TCP. Where that cannot work, they must fall back to the gRPC *stream*.
"""

from __future__ import annotations

from scenario import NEW, OLD, Scenario


class VersionsTest(Scenario):
    def test_both_releases_exchange_over_tcp(self) -> None:
        old = self.daemon(self.machines[0], options="--device eth0", ucx=OLD)
        new = self.daemon(self.machines[1], old, "--device eth0", ucx=NEW)
        # Larger than any segment of UCX.
        trainers = self.train([old, new], segment_kib=1024)
        self.average(trainers)
        for daemon in (old, new):
            daemon.wait_for_ctl("links", r"tcp +eth0")
        self.stop(trainers)
        self.stop([old, new])

    def test_over_loopback_they_take_the_stream_and_say_why(self) -> None:
        old = self.daemon(self.machines[0], ucx=OLD, ip="127.0.0.1")
        new = self.daemon(self.machines[0], old, ucx=NEW, ip="127.0.0.1")
        trainers = self.train([old, new])
        self.average(trainers)
        old.wait_for_ctl("links", r"stream[^\n]*UCX 1\.13 here and 1\.22")
        self.stop(trainers)
        self.stop([old, new])

    def test_the_newer_release_reaches_a_peer_behind_a_multipath_route(self) -> None:
        far = "198.51.100.2"
        # UCX uses only the first address of an interface, so this one gets an interface of its own.
        self.change(
            self.machines[1],
            "ip address add 192.0.2.3/24 dev eth0 && ip link add link eth0 far type vlan id 6 && "
            f"ip address add {far}/32 dev far && ip link set far up",
            undo="ip link del far && ip address del 192.0.2.3/24 dev eth0",
        )
        self.change(
            self.machines[0],
            f"ip route add {far} nexthop via 192.0.2.2 nexthop via 192.0.2.3",
            undo=f"ip route del {far}",
        )
        new = self.daemon(self.machines[0], options="--device eth0", ucx=NEW)
        old = self.daemon(self.machines[1], new, "--device far", ucx=OLD, ip=far)
        trainers = self.train([new, old])
        self.average(trainers)
        new.wait_for_ctl("links", r"tcp +eth0")
        self.stop(trainers)
        self.stop([new, old])
