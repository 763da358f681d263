"""Chooses the address and port on which the daemon of `weightmesh run` listens and is advertised.

The machines of a training job connect to each other's daemons. The advertised address is:

1. The one in --address, if given.
2. Loopback, if no other machine takes part.
3. Otherwise the local address of the connection to a machine of the job; or under Slurm that of the
   host name; or that of the default route.

The port should be the same after a restart, so that the other machines find the daemon again.
"""

from __future__ import annotations

import ipaddress
import time
from typing import NamedTuple
from collections.abc import Iterator

from ..._base.messages import say
from ..arguments.job_token import Token
from ..arguments.request import Request
from ..host import addresses
from ..host.addresses import CONTROL_PORT, LOOPBACK, Address, try_port
from .handshakes import Handshakes

# How long to wait for an earlier launch to free the port. A launcher that was killed ends its
# trainers and its daemon within this time.
_PREDECESSOR_SECONDS = 10
_PAUSE_SECONDS = 0.2  # between two tries of the port
# The ports to use if the default one is taken. They lie below Linux's ephemeral ports.
_SPARE_PORTS = range(20000, 30000)
# The networks that the internet cannot reach: RFC 1918, carrier-grade NAT, and unique local IPv6.
_PRIVATE = "10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7"


class Hosts(NamedTuple):
    """The two addresses of a daemon, without its port."""

    listen: str  # the address to bind, which may be a wildcard
    advertised: str  # to other machines

    @property
    def inner(self) -> str:
        """The address at which processes on this machine reach the daemon."""
        return LOOPBACK if self.listen in ("::", "0.0.0.0") else self.listen


def choose_hosts(request: Request, routed: str | None) -> Hosts:
    """Applies the rules above. `routed` is the local address of a connection to the job, if any."""
    if request.address is not None:
        host = addresses.address_of_interface(request.address.host) or request.address.host
        if try_port(host, 0):  # it is this machine's own address, not that of a NAT
            return Hosts(host, host)
    elif not request.is_open:
        host = LOOPBACK
    else:
        # The nodes of a cluster know each other by name. Their default routes may lead elsewhere.
        named = addresses.address_of_host_name() if request.slurm and not routed else None
        host = routed or named or addresses.routed_address() or ""
        if not host:
            say("this machine has no network, so no other one can reach it; see --address")
            host = LOOPBACK
    if addresses.is_loopback(host):
        return Hosts(host, host)
    return Hosts("::" if ":" in host else "0.0.0.0", host)


def describe_reach(request: Request, hosts: Hosts) -> str:
    """Warns if some machines could not reach the advertised address. Otherwise empty."""
    if request.address is not None or request.slurm is not None:
        return ""
    address = ipaddress.ip_address(hosts.advertised.partition("%")[0])
    if any(address in ipaddress.ip_network(network) for network in _PRIVATE):
        return (
            f"{address} is a private address. Machines outside its network cannot reach it: for "
            "them, give the public address of its NAT or container host with --address"
        )
    return f"{address} can be reached only by machines with IPv6" if address.version == 6 else ""


def fixed_port(request: Request) -> int:
    """The port that the user's options require, or 0 if any port will do."""
    is_mapped = request.address is not None and request.address.port != 0  # a NAT forwards to us
    return request.port or (CONTROL_PORT if is_mapped else 0)


def ports_to_try(request: Request, hosts: Hosts, token: Token, former: int) -> Iterator[int]:
    """Yields a free port for each attempt to start the daemon.

    Other machines reconnect to the old port after a restart. So it prefers the `former` port, then
    the default one, and then one that is derived from the token.
    """
    wanted = []
    is_reachable = request.address or not addresses.is_loopback(hosts.listen)
    if request.port != 0 and is_reachable:  # --port 0 asks for any port
        spare = _SPARE_PORTS[int(token.run_id()[-8:], 16) % len(_SPARE_PORTS)]
        wanted = [port for port in (former, CONTROL_PORT, spare) if port]
    while True:
        free = (try_port(hosts.listen, port) for port in (*wanted, 0))
        yield fixed_port(request) or next(filter(None, free), 0)


def await_predecessor(request: Request, hosts: Hosts, handshakes: Handshakes) -> None:
    """Waits while an earlier `weightmesh run` of the same job, which is ending, holds the port."""
    port = fixed_port(request) or (CONTROL_PORT if request.port is None else 0)
    if not port or try_port(hosts.listen, port):
        return
    contact = handshakes.contact(Address(hosts.inner, port))
    # A final refusal shows that the port's holder is not of this job, so waiting would not help.
    end = time.monotonic() + (0 if contact.is_final else _PREDECESSOR_SECONDS)
    while not try_port(hosts.listen, port) and time.monotonic() < end:
        time.sleep(_PAUSE_SECONDS)
