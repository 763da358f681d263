"""Tests the UCX transport over RDMA without daemons, when the network or the peer dies.

Two virtual machines with software RDMA each run puller.cc, which keeps reading (*pulling*) a buffer
from the other. Its *patience* is the timeout after which it cuts the link and reconnects. OLD and
NEW are two releases of UCX.
"""

from __future__ import annotations

from machines import Machine, Process, wait_for
from scenario import BIN, NEW, OLD, Scenario, environment, numbers, queue_pairs

PATIENCE_MS = 3000  # about a daemon's timeout
FOR_EVER_MS = 3_600_000


class TransportTest(Scenario):
    def puller(self, machine: Machine, name: str, ucx: str, patience_ms: int) -> Process:
        puller = self.start(
            machine,
            f"{environment(ucx)} exec {BIN}/rdma_puller {machine.ip} /mnt/{name} /mnt/{name}.peer "
            f"64 {patience_ms}",
        )
        puller.wait_for(f"open with UCX {ucx}")
        other = next(other for other in self.machines if other is not machine)
        (machine.folder / name).rename(other.folder / f"{name}.peer")
        return puller

    def pair(self, versions: tuple[str, str], patience_ms: tuple[int, int]) -> list[Process]:
        name = f"address{next(numbers)}"
        return [
            self.puller(machine, name, ucx, patience)
            for machine, ucx, patience in zip(self.machines, versions, patience_ms)
        ]

    def test_a_dead_path_is_tried_again_and_again_until_it_returns(self) -> None:
        """One pair loses a path that worked. The other never had one."""
        pullers = self.pair((OLD, NEW), (PATIENCE_MS, PATIENCE_MS))
        for puller in pullers:
            puller.wait_for("landed", 3)
        self.cable.lose_rdma()
        pullers += self.pair((NEW, OLD), (PATIENCE_MS, 2 * PATIENCE_MS))
        # Each try takes a queue pair. UCX gives it up after more than 30 s, and sets it to ERR.
        for puller in pullers:
            wait_for(
                lambda p=puller: p.ended() or queue_pairs(p, "ERR") >= 3,
                "queue pairs that were given up",
                pause_s=3,
            )
            self.assertLess(queue_pairs(puller, "INIT"), puller.output().count("silent"))
            puller.wait_for_new("silent")
        self.cable.reset()
        for puller in pullers:
            puller.wait_for_new("landed\n" * 5)
        self.stop(pullers)

    def test_a_read_ends_when_its_source_is_killed(self) -> None:
        """The reader never cuts the link itself."""
        for ucx in (OLD, NEW):
            reader, source = self.pair((ucx, ucx), (FOR_EVER_MS, 0))
            reader.wait_for("landed", 3)
            self.cable.loses = lambda kind: kind == "read response"
            wait_for(lambda: self.cable.lost["read response"], "a READ")
            source.stop("KILL")
            self.cable.reset()
            reader.wait_for("failed")
            self.stop([reader])
