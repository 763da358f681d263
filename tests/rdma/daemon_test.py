"""Tests that real daemons move weights by RDMA when they can, and fall back to TCP when not.

They run in two virtual machines with software RDMA (Soft-RoCE). The emulated cable between those
counts bytes by protocol, which proves the *path* (transport) that the model's slices, the
*segments*, have taken. OLD and NEW are two releases of UCX. The *doctor* is weightmeshctl's
diagnosis.
"""

from __future__ import annotations

import re

from machines import Process, wait_for
from scenario import MIB, NEW, OLD, SEGMENTS, Daemon, Scenario, pinned_bytes

SEGMENT_KIB = 256
BY_RDMA = r"rc_verbs +rxe0:1"
BY_TCP = r"tcp +eth0"


class DaemonTest(Scenario):
    def mesh(self, options: str = "", versions: tuple[str, str] = (OLD, OLD)) -> list[Daemon]:
        first = self.daemon(self.machines[0], options=options, ucx=versions[0])
        return [first, self.daemon(self.machines[1], first, options, ucx=versions[1])]

    def average_by_rdma(self, daemons: list[Daemon]) -> list[Process]:
        """Trains, asserts that RDMA carries the weights, and returns the trainers."""
        trainers = self.train(daemons, SEGMENT_KIB)
        self.average(trainers, rounds=1)
        for daemon in daemons:
            daemon.wait_for_ctl("links", BY_RDMA)
        self.cable.reset()
        # The first of the rounds may have begun before the counting.
        self.average(trainers, rounds=5)
        averaged = len(trainers) * 4 * SEGMENTS * SEGMENT_KIB * 1024
        self.assertGreaterEqual(self.cable.bytes["read response"], averaged)
        self.assertLess(self.cable.bytes["tcp"] + self.cable.bytes["other rdma"], averaged / 20)
        return trainers

    def test_segments_move_by_rdma_read_and_their_memory_is_unpinned_afterwards(self) -> None:
        """With default settings, between the two releases of UCX."""
        daemons = self.mesh(versions=(OLD, NEW))
        trainers = self.average_by_rdma(daemons)
        before = [pinned_bytes(daemon) for daemon in daemons]
        self.stop(trainers)
        for daemon, pinned in zip(daemons, before):
            # The memory that a trainer shares with its daemon holds at least three copies of the 1
            # MiB model.
            wait_for(lambda d=daemon, p=pinned: pinned_bytes(d) <= p - 3 * MIB, "unpinned memory")
        self.stop(daemons)

    def mesh_with_certificates(self, options: str = "") -> list[Daemon]:
        for machine in self.machines:
            (machine.folder / "token").write_text("5a" * 32)
        daemons = self.mesh(f"--token-file /mnt/token {options}")
        for daemon in daemons:
            daemon.ctl_options += " --token-file /mnt/token"
        return daemons

    def test_with_certificates_rdma_stays_unused_and_its_option_is_named(self) -> None:
        daemons = self.mesh_with_certificates()
        self.average(self.train(daemons, SEGMENT_KIB))
        self.assertEqual({kind for kind in self.cable.bytes if kind != "other"}, {"tcp"})
        daemons[0].wait_for_ctl("links", r"stream +direct +yes[^\n]*--trusted-fabric")
        daemons[0].wait_for_ctl("status", r"RDMA \(rxe0:1\) is not used.*--trusted-fabric")
        self.assertEqual(self.open_ports(daemons[0]), [daemons[0].address])

    def test_a_trusted_fabric_carries_the_weights_and_opens_no_tcp_port(self) -> None:
        daemons = self.mesh_with_certificates("--trusted-fabric")
        self.average_by_rdma(daemons)
        self.assertNotIn("--trusted-fabric", daemons[0].wait_for_ctl("status", "run"))
        self.assertEqual(self.open_ports(daemons[0]), [daemons[0].address])

    def open_ports(self, daemon: Daemon) -> list[str]:
        rows = daemon.machine.run("ss --no-header --listening --tcp --numeric").splitlines()
        return [re.sub(r"\[::ffff:(.*)\]", r"\1", row.split()[3]) for row in rows]

    def test_the_device_is_found_below_a_vlan(self) -> None:
        for machine in self.machines:
            self.change(
                machine,
                f"ip address del {machine.ip}/24 dev eth0 && "
                "ip link add link eth0 name vlan5 type vlan id 5 && "
                f"ip address add {machine.ip}/24 dev vlan5 && ip link set vlan5 up",
                undo=f"ip link del vlan5 && ip address add {machine.ip}/24 dev eth0",
            )
        daemons = self.mesh()
        self.stop(self.average_by_rdma(daemons))
        self.stop(daemons)

    def test_the_device_that_the_doctor_advises_works_with_and_without_its_port(self) -> None:
        without = self.daemon(self.machines[0], options="--device eth0")
        without.wait_for("serves at")
        without.wait_for_ctl("doctor", r"--device[^\n]* rxe0:1")
        self.stop([without])
        first = self.daemon(self.machines[0], options="--device rxe0:1 --device eth0")
        self.average_by_rdma([first, self.daemon(self.machines[1], first, "--device rxe0")])

    def test_a_dead_path_gives_way_to_tcp_and_is_taken_again(self) -> None:
        self.cable.lose_rdma()
        daemons = self.mesh(versions=(OLD, NEW))
        trainers = self.train(daemons)
        self.average(trainers)
        for daemon in daemons:
            daemon.wait_for_ctl("links", BY_TCP + r"[^\n]*rdma: ")
        self.cable.reset()
        for daemon in daemons:
            daemon.wait_for_ctl("links", BY_RDMA)
        self.average(trainers)
        self.cable.lose_rdma()
        for daemon in daemons:
            daemon.wait_for_ctl("links", BY_TCP + r"[^\n]*rdma: ")
        self.average(trainers)
        self.stop(trainers)
        self.stop(daemons)

    def test_with_rdma_alone_a_dead_path_carries_nothing(self) -> None:
        self.cable.lose_rdma()
        daemons = self.mesh("--paths rdma")
        trainers = self.train(daemons)
        for daemon in daemons:
            daemon.wait_for("is cut")
            daemon.wait_for_ctl("links", "nothing has come yet; tried: rc_verbs over rxe0:1")
        for trainer in trainers:
            trainer.wait_for("averaged 0")
            self.assertNotRegex(trainer.output(), "averaged [1-9]")

    def test_too_little_locked_memory_gives_way_to_tcp(self) -> None:
        first = self.daemon(self.machines[0], ucx=OLD, locked_kib=64)
        second = self.daemon(self.machines[1], first, ucx=NEW, locked_kib=8192)
        trainers = self.train([first, second])
        self.average(trainers)
        first.wait_for_ctl("links", BY_TCP + r"[^\n]*locked memory is 64 KiB[^\n]*ulimit -l")
        second.wait_for_ctl("links", BY_TCP + r"[^\n]*locked memory is 8 MiB[^\n]*ulimit -l")
        self.stop(trainers)
        self.stop([first, second])

    def test_a_model_beyond_the_locked_memory_gives_way_to_tcp(self) -> None:
        """The limit is enough for UCX and for a model of 1 MiB, but not for one of 4 MiB."""
        first = self.daemon(self.machines[0], locked_kib=138 * 1024)
        daemons = [first, self.daemon(self.machines[1], first)]
        self.stop(self.average_by_rdma(daemons))
        self.average(self.train(daemons, 4 * SEGMENT_KIB))
        first.wait_for_ctl(
            "links", BY_TCP + r"[^\n]*locked memory is 138 MiB[^\n]*MiB for the snapshots"
        )

    def test_with_rdma_alone_too_little_locked_memory_ends_the_start(self) -> None:
        daemon = self.daemon(self.machines[0], options="--paths rdma", locked_kib=8192)
        self.assertEqual(daemon.wait(), 1)
        self.assertRegex(daemon.output(), "locked memory is 8 MiB.*128 MiB.*ulimit -l")
