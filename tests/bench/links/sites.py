"""Test networks with NAT: Sites builds them, and Certified starts daemons with TLS on them.

Machines, the base class, makes network namespaces on one bridge, which stands for the internet
here. A *site* is one machine, possibly behind a router that translates addresses. The bridge drops
what is sent to a private address. All routers use the same private network, so all machines behind
them have the same address.
"""

from __future__ import annotations

import enum
import functools
import json
import subprocess
from pathlib import Path
from typing import Any
from collections.abc import Sequence

from machines import BUILD, Daemon, Machines, address, configure

PRIVATE = "192.168.1.2"
CONTROL_PORT = 7473
DATA_PORT = 7474
OUTER_PORT = 40001
_INTERNET = "10.79.0.254"


class Site(enum.Enum):
    OPEN = "its interface has the public address"
    ONE_TO_ONE = "the router forwards all ports, as in a cloud"
    MAPPED = "the router forwards OUTER_PORT to the control port, as for a container"
    DIALS_OUT = "the router forwards nothing"


class Certified:
    """Daemons on `machines` with default settings and, unless `plaintext`, with certificates."""

    def __init__(self, machines: Machines, plaintext: bool = False, build: Path = BUILD) -> None:
        self._machines = machines
        self._plaintext = plaintext
        self._build = build
        self._places: dict[int, tuple[int, str]] = {}  # the machine and the listen address
        self.processes: dict[int, Daemon] = {}
        peers = [f"--peer=node-{k}" for k in range(machines.count)]
        command = [
            str(build / "bin/weightmeshctl"),
            "certificates",
            "new",
            f"{machines.folder}/tls",
        ]
        subprocess.run([*command, *peers, "--operator=me"], check=True, capture_output=True)

    def start(self, k: int, *flags: str, host: str = "", seed: str = "") -> None:
        """Returns when the daemon serves. By default machine 0 is the seed."""
        listen = f"{host or address(k)}:{CONTROL_PORT}"
        seed = seed or f"{address(0)}:{CONTROL_PORT}"
        self._start(k, k, listen, f"--seed={seed}", f"--data-ports={DATA_PORT}", *flags)

    def start_on_loopback(self, k: int, *flags: str) -> None:
        """Starts daemon k on machine 0."""
        listen = f"127.0.0.1:{CONTROL_PORT + k}"
        self._start(k, 0, listen, f"--seed=127.0.0.1:{CONTROL_PORT}", *flags)

    def _start(self, k: int, machine: int, listen: str, *flags: str) -> None:
        folder = self._machines.folder
        self._places[k] = machine, listen
        own = folder / f"daemon-{k}"
        own.mkdir(exist_ok=True)
        self.processes[k] = self._machines.make_daemon(
            self._build / "bin/weightmeshd",
            own,
            "--insecure-plaintext" if self._plaintext else f"--tls={folder}/tls/peer/node-{k}",
            "--http=none",
            *flags,
            listen=listen,
            socket_path=self._machines.socket(k),
        )
        self.processes[k].start(functools.partial(self._machines.start, machine))

    def log(self, k: int) -> str:
        return self.processes[k].log.read_text()

    def ctl(self, k: int, *words: str) -> str:
        """What weightmeshctl prints about daemon k."""
        machine, listen = self._places[k]
        tls = [] if self._plaintext else [f"--tls={self._machines.folder}/tls/operator/me"]
        command = [self._build / "bin/weightmeshctl", *tls, f"--daemon={listen}", *words]
        asked = self._machines.start(
            machine, command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        return asked.communicate()[0].decode()

    def links(self, k: int) -> list[dict[str, Any]]:
        """The links of daemon k to other daemons, as in links.proto."""
        links = json.loads(self.ctl(k, "--output=json", "links"))["links"]
        return [link for link in links if link["transport"] != "local copy"]


class Sites(Machines):
    """Machine k has the public address `address(k)`, on its own interface or on its router's."""

    def __init__(self, sites: Sequence[Site], mbit: int = 0) -> None:
        super().__init__(len(sites), mbit)
        self.sites = list(sites)
        self._routers = {
            k: f"{self._hub}-router{k}" for k, site in enumerate(sites) if site != Site.OPEN
        }
        self._processes.update({name: [] for name in self._routers.values()})

    def start_at_site(self, daemons: Certified, k: int, *flags: str, seed: str = "") -> None:
        """Starts daemon k with the addresses that its operator knows."""
        outer = {Site.ONE_TO_ONE: CONTROL_PORT, Site.MAPPED: OUTER_PORT}.get(self.sites[k])
        advertise = [f"--advertise={address(k)}:{outer}"] if outer else []
        daemons.start(k, *advertise, *flags, host=PRIVATE if k in self._routers else "", seed=seed)

    def iptables(self, k: int, rule: str) -> None:
        """Adds a rule on the router of site k, or on the machine itself if it has no router."""
        configure(f"ip netns exec {self._routers.get(k, self._names[k])} iptables {rule}")

    def start_in_internet(
        self, command: Sequence[object], **options: Any
    ) -> subprocess.Popen[bytes]:
        return self._start_in(self._hub, command, **options)

    def _connect(self) -> None:
        """Attaches the routers to the bridge in place of their machines, and those behind them."""
        hosts = list(self._names)
        self._names = [self._routers.get(k, name) for k, name in enumerate(hosts)]
        super()._connect()
        configure(f"ip -n {self._hub} addr add {_INTERNET}/24 dev hub")
        configure(f"ip netns exec {self._hub} sysctl -q net.ipv4.ip_forward=0")
        for name in self._names:
            configure(f"ip -n {name} route add default via {_INTERNET}")
        self._names = hosts
        for k, router in self._routers.items():
            self._put_behind(k, router)

    def _put_behind(self, k: int, router: str) -> None:
        host = self._names[k]
        configure(
            f"ip netns add {host}",
            f"ip link add wire netns {host} type veth peer name inside netns {router}",
            f"ip -n {router} addr add 192.168.1.1/24 dev inside",
            f"ip -n {router} link set inside up",
            f"ip netns exec {router} sysctl -q net.ipv4.ip_forward=1",
            f"ip -n {host} addr add {PRIVATE}/24 dev wire",
            f"ip -n {host} link set lo up",
            f"ip -n {host} link set wire up",
            f"ip -n {host} route add default via 192.168.1.1",
        )
        self.iptables(k, "-t nat -A POSTROUTING -o wire -j MASQUERADE")
        inward = "-t nat -A PREROUTING -i wire"
        if self.sites[k] == Site.ONE_TO_ONE:
            self.iptables(k, f"{inward} -j DNAT --to {PRIVATE}")
        elif self.sites[k] == Site.MAPPED:
            forward = f"-p tcp --dport {OUTER_PORT} -j DNAT --to {PRIVATE}:{CONTROL_PORT}"
            self.iptables(k, f"{inward} {forward}")
