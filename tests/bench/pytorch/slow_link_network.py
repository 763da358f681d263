"""The network of slow_link.py, the benchmark that compares training methods on slow links.

Each machine is a network namespace, and all are connected by a bridge, the *hub*. Links are
rate-limited in both directions, and may have a delay. Machines can be grouped into *sites*, in
which case only each site's uplink is limited.
"""

from __future__ import annotations

import ctypes
import os
from pathlib import Path
from collections.abc import Sequence

from far_machines import DelayingMachines
from job_scenarios import SiteMachines
from machines import configure

HUB_ADDRESS = "10.79.0.254"


class Network(SiteMachines, DelayingMachines):
    """`mbits` has the rate of each link: a machine's, or with `site_size` a site's uplink."""

    def __init__(self, mbits: Sequence[float], site_size: int = 0, round_trip_ms: int = 0) -> None:
        # The rates of 1 only make the base class build the links. _shape() sets the real rates.
        super().__init__([site_size or 1] * len(mbits), mbit=1, uplink_mbit=int(site_size > 0))
        self._mbits = mbits
        self._round_trip_ms = round_trip_ms

    def enter(self, machine: int | None) -> None:
        """Moves a forked process to a machine. None is the hub, whose link has no limit."""
        name = self._hub if machine is None else self._names[machine]
        with Path("/run/netns", name).open() as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))

    def _shape(self) -> None:
        hub = self._hub
        configure(f"ip -n {hub} addr add {HUB_ADDRESS}/24 dev hub")
        for k, mbit in enumerate(self._mbits):
            if self._uplink_mbit:
                inner, port = f"-n {hub} qdisc replace dev up{k}", f"down{k}"
            else:
                inner, port = f"-n {self._names[k]} qdisc replace dev wire", f"port{k}"
            limit = f"root tbf rate {round(mbit * 1e6)}bit burst 16kb latency 100ms"
            configure(f"tc {inner} {limit}", f"tc -n {hub} qdisc replace dev {port} {limit}")
            if self._round_trip_ms:  # a round trip passes two links twice
                self._delay(port, self._round_trip_ms // 4)
