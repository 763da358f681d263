"""Benchmarks of the *stream*, the transport that sends weights over gRPC with TLS.

Two real daemons in network namespaces exchange a model in gossip *rounds*, in which each *pulls*
the other's weights. Their rate is compared with iperf3, or with UCX over TCP. DeadPath measures the
delay of falling back to the stream when a firewall blocks the preferred transport.

model_bench.py checks each scenario's `needs` and calls its `measure`. Each result is a Row: a
measured figure and its *bar*, the limit that the figure should meet (None: no limit).
"""

from __future__ import annotations

import os
import statistics
import time
from dataclasses import dataclass
from pathlib import Path

import numpy
from far_machines import FAR_NEEDS, FarMachines, iperf_mbit
from machines import Machines
from replicas import run_replicas
from rows import Row
from sites import CONTROL_PORT, Certified, Site, Sites

_RUN_SECONDS_MAX = 180
_TENSORS = 50


def _train(machines: Machines, run_id: str, megabytes: int, rounds: int) -> float:
    """Runs two replicas for `rounds` rounds. Returns the seconds from their attach to their end."""

    def work(k: int) -> float:
        import weightmesh  # from the checkout that the command line names

        weights = numpy.zeros((_TENSORS, megabytes * 10**6 // 4 // _TENSORS), numpy.float32)
        began = time.monotonic()
        with weightmesh.Mesh(
            {f"layer{index}": tensor for index, tensor in enumerate(weights)},
            run_id=run_id,
            replica_name=f"r{k}",
            replicas_min=2,
            socket_path=machines.socket(k),
        ) as mesh:
            for _ in range(rounds):
                weights[:, ::4096] += k + 1
                done = mesh.step()
                if done.arrived < done.segments or done.segments == 0:
                    raise RuntimeError(f"{done.arrived} of {done.segments} segments arrived")
            return time.monotonic() - began

    return max(run_replicas(work, 2, _RUN_SECONDS_MAX))


def _processor_seconds(daemons: Certified) -> float:
    ticks = 0
    for process in daemons.processes.values():
        fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
        ticks += int(fields[11]) + int(fields[12])  # utime and stime
    return ticks / os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True)
class _Traffic:
    mbit: float  # received by one daemon, while it has a pull open
    processor_seconds_a_gigabyte: float  # the sending and the receiving daemon together


def _traffic(
    machines: Machines, daemons: Certified, transport: str, megabytes: int, rounds: int
) -> _Traffic:
    """Measures the rate and CPU cost of a run. An earlier run opens the connections."""

    def totals() -> tuple[float, float]:
        """The bytes that both daemons have received, and the seconds that those took."""
        links = [link for k in range(2) for link in daemons.links(k)]
        if {link["transport"] for link in links} != {transport}:
            raise RuntimeError(f"the links do not take the path {transport}: {links}")
        received = [int(link["bytes_received"]) for link in links]
        rates = [link["goodput_bytes_per_second"] for link in links]
        return sum(received), sum(each / rate for each, rate in zip(received, rates))

    _train(machines, "first", megabytes, rounds=1)
    bytes_before, busy_before = totals()
    cpu_before = _processor_seconds(daemons)
    _train(machines, "second", megabytes, rounds)
    bytes_after, busy_after = totals()
    cpu_seconds = _processor_seconds(daemons) - cpu_before
    moved_bytes = bytes_after - bytes_before
    return _Traffic(
        mbit=8e-6 * moved_bytes / (busy_after - busy_before),
        processor_seconds_a_gigabyte=1e9 * cpu_seconds / moved_bytes,
    )


@dataclass(frozen=True)
class StreamOverLink:
    """Two machines with certificates, at 1 Gbit/s."""

    name: str
    round_trip_ms: int
    megabytes: int
    rounds: int
    bar: float

    needs = FAR_NEEDS

    def measure(self, build: Path) -> list[Row]:
        if self.round_trip_ms > 0:
            network = FarMachines(mbit=1000, round_trip_ms=self.round_trip_ms, loss_percent=0)
        else:
            network = Machines(2, mbit=1000)
        with network as machines:
            plain_mbit = iperf_mbit(machines)
            daemons = Certified(machines, build=build)
            for k in range(2):
                daemons.start(k)
            mbit = _traffic(machines, daemons, "stream", self.megabytes, self.rounds).mbit
        row = Row(
            name=self.name,
            what=f"stream with TLS, 1 Gbit/s, round trip {self.round_trip_ms} ms: rate of pulls",
            against="iperf3 in both directions at once",
            figure=mbit / plain_mbit,
            better="more",
            bar=self.bar,
            detail=f"{mbit:.0f} against {plain_mbit:.0f} Mbit/s",
        )
        return [row]


@dataclass(frozen=True)
class StreamWithSmallBuffers:
    """Two machines with certificates, on a link that no single connection can fill."""

    name: str

    needs = FAR_NEEDS

    def measure(self, build: Path) -> list[Row]:
        with FarMachines(1000, round_trip_ms=150, loss_percent=0) as machines:
            machines.limit_socket_buffers(kib=256)
            plain_mbit = iperf_mbit(machines)
            daemons = Certified(machines, build=build)
            for k in range(2):
                daemons.start(k)
            mbit = _traffic(machines, daemons, "stream", megabytes=40, rounds=2).mbit
        row = Row(
            name=self.name,
            what="stream with TLS, round trip 150 ms, socket buffers of 256 KiB: rate of pulls",
            against="one connection of iperf3 in each direction",
            figure=mbit / plain_mbit,
            better="more",
            bar=3,
            detail=f"{mbit:.1f} against {plain_mbit:.1f} Mbit/s",
        )
        return [row]


@dataclass(frozen=True)
class StreamOnLoopback:
    """Both daemons in one namespace."""

    name: str

    needs = ("networks",)

    def measure(self, build: Path) -> list[Row]:
        stream = self._measure(build, "stream")
        tcp = self._measure(build, "tcp", "--insecure-tcp-weights")
        speed = Row(
            name=f"{self.name}-speed",
            what="stream with TLS on loopback: rate of pulls",
            against="UCX over TCP",
            figure=stream.mbit / tcp.mbit,
            better="more",
            bar=None,
            detail=f"{stream.mbit:.0f} against {tcp.mbit:.0f} Mbit/s, in each direction",
        )
        costs = stream.processor_seconds_a_gigabyte, tcp.processor_seconds_a_gigabyte
        cost = Row(
            name=f"{self.name}-processor",
            what="stream with TLS on loopback: processor time of both daemons",
            against="UCX over TCP",
            figure=costs[0] / costs[1],
            better="less",
            bar=None,
            detail=f"{costs[0]:.2f} against {costs[1]:.2f} s a gigabyte",
        )
        return [speed, cost]

    def _measure(self, build: Path, transport: str, *flags: str) -> _Traffic:
        with Machines(2, mbit=0) as machines:
            daemons = Certified(machines, build=build)
            for k in range(2):
                daemons.start_on_loopback(k, *flags)
            return _traffic(machines, daemons, transport, megabytes=100, rounds=15)


@dataclass(frozen=True)
class DeadPath:
    """Two machines without certificates. A firewall drops all but the control port."""

    name: str

    needs = "networks", "iptables"

    def measure(self, build: Path) -> list[Row]:
        usual, dead = (
            statistics.median(self._first_round(build, is_dead) for _ in range(3))
            for is_dead in (False, True)
        )
        row = Row(
            name=self.name,
            what="first round over a link whose best path is dead: how much later it ends",
            figure=dead - usual,
            unit="s",
            better="less",
            bar=5,
            detail=f"{dead:.2f} against {usual:.2f} s from the attach",
        )
        return [row]

    def _first_round(self, build: Path, is_dead: bool) -> float:
        with Sites([Site.OPEN, Site.OPEN]) as sites:
            daemons = Certified(sites, plaintext=True, build=build)
            for k in range(2):
                if is_dead:
                    sites.iptables(
                        k, f"-A INPUT -p tcp -m multiport ! --ports {CONTROL_PORT} -j DROP"
                    )
                daemons.start(k)
            return _train(sites, "first", megabytes=1, rounds=1)
