"""Two machines with delay and loss between them, and the speed of plain TCP on that link.

Some kernels lack netem. So the packets pass through VDE's wirefilter, between two tap devices:

    machine 0 - bridge "hub" - tap0 - wirefilter - vde_switch - tap1 - bridge "far" - machine 1
"""

from __future__ import annotations

import json
import subprocess

from machines import Machines, address, becomes_ready, configure

FAR_NEEDS = "networks", "program:vde_switch", "program:wirefilter", "program:iperf3"

_QUEUE_PACKETS = 10_000  # long enough that the tap devices and VDE's sockets drop nothing
_IPERF_SECONDS_MAX = 40


class DelayingMachines(Machines):
    """Network namespaces on a bridge (the hub), where `_delay` makes a port slow and lossy."""

    def _delay(self, port: str, delay_ms: int, loss_percent: int = 0) -> None:
        """Routes a port of the hub through wirefilter, with delay and loss in each direction."""
        ip = f"ip -n {self._hub}"
        near_tap, far_tap, far = f"{port}-tap0", f"{port}-tap1", f"{port}-far"
        configure(
            f"ip netns exec {self._hub} sysctl -q net.unix.max_dgram_qlen={_QUEUE_PACKETS}",
            f"{ip} link add name {far} up type bridge",
            f"{ip} link set {port} master {far}",
        )
        for tap, bridge in (near_tap, "hub"), (far_tap, far):
            configure(
                f"{ip} tuntap add {tap} mode tap",
                f"{ip} link set {tap} master {bridge} txqueuelen {_QUEUE_PACKETS} up",
            )
        sockets = self.folder / f"{port}-switch"
        switch = self._start_relay("vde_switch", "--hub", "--tap", far_tap, "--sock", sockets)
        if not becomes_ready(switch, (sockets / "ctl").exists):
            raise RuntimeError("vde_switch did not start")
        faults = "-d", delay_ms, "-l", loss_percent
        wire = self._start_relay("wirefilter", "-v", f"{sockets}:tap://{near_tap}", *faults)
        show = f"{ip} link show {near_tap}".split()
        if not becomes_ready(wire, lambda: b"state UP" in subprocess.check_output(show)):
            raise RuntimeError("wirefilter did not start")

    def _start_relay(self, *command: object) -> subprocess.Popen[bytes]:
        """A relay has priority, or busy cores would add delay. It ends when its input closes."""
        return self._start_in(
            self._hub,
            ["nice", "-n", "-10", *command],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )


class FarMachines(DelayingMachines):
    """`loss_percent` applies to each direction. TCP uses BBR, which finds the link's rate soon."""

    def __init__(self, mbit: int, round_trip_ms: int, loss_percent: int) -> None:
        super().__init__(2, mbit, queue_ms=200)
        self._round_trip_ms = round_trip_ms
        self._loss_percent = loss_percent

    def _shape(self) -> None:
        self._delay("port1", self._round_trip_ms // 2, self._loss_percent)
        # The queues are in the network, as on the internet, so a sender cannot see them.
        for device in "port0", "port1-tap0":
            self._limit(self._hub, device, burst_kb=32)
        for k, name in enumerate(self._names):
            configure(f"ip -n {name} route add {address(1 - k)} dev wire congctl bbr")

    def limit_socket_buffers(self, kib: int) -> None:
        """Caps the buffers of every TCP connection on both machines."""
        for name in self._names:
            for setting in "tcp_rmem", "tcp_wmem":
                limits = f"net.ipv4.{setting}=4096 {kib << 10} {kib << 10}"
                subprocess.run(["ip", "netns", "exec", name, "sysctl", "-q", limits], check=True)


def iperf_mbit(machines: Machines) -> float:
    """Measures TCP's rate in the slower direction while both machines send.

    The first three seconds, TCP's slow start, are left out. Raises RuntimeError if iperf3 fails.
    """
    server = "iperf3", "--server", "--one-off", "--forceflush", "--bind", address(1)
    machines.start_server(1, server, ready="listening")
    command = "iperf3", "--client", address(1), "--bidir", "--omit=3", "--time=6", "--json"
    client = machines.start(0, ["timeout", _IPERF_SECONDS_MAX, *command], stdout=subprocess.PIPE)
    report = json.loads(client.communicate()[0] or "{}")
    if client.returncode != 0 or "error" in report:
        raise RuntimeError(f"iperf3 failed: {report.get('error', client.returncode)}")
    there, back = report["end"]["sum_received"], report["end"]["sum_received_bidir_reverse"]
    return float(min(there["bits_per_second"], back["bits_per_second"])) / 1e6
