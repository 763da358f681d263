"""Parses network addresses, and finds the addresses and free ports of this machine.

`weightmesh run` must tell its daemon where to listen, and which address to advertise to the other
machines. The user rarely gives either, so these functions derive candidates from the routes, the
interfaces and the host name. ports.py chooses among them.

Nothing here sends a packet, except for DNS lookups. Routes and interfaces are read from Linux's
/proc/net and by ioctl.
"""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import re
import socket
import struct
from pathlib import Path
from typing import NamedTuple
from collections.abc import Iterable

LOOPBACK = "127.0.0.1"
CONTROL_PORT = 7473  # the daemon's default port, the only one that a job needs open
PAGE_PORT = 7475  # the default port of its status page
_SIOCGIFADDR = 0x8915  # the ioctl that returns an interface's IPv4 address
# Flags of an address in /proc/net/if_inet6.
_TEMPORARY = 0x01  # a privacy address, which changes regularly
_UNUSABLE = 0x08 | 0x20  # a duplicate, or deprecated
_GLOBAL_SCOPE = "00"  # in the scope column of that file


class Address(NamedTuple):
    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class _Route(NamedTuple):
    """One entry of a routing table. The fields are in such an order that the best sorts first."""

    is_specific: bool  # it is not a default route
    is_ipv6: bool
    metric: int
    interface: str


def parse_address(text: str, default_port: int) -> Address:
    """Parses HOST, HOST:PORT or [IPV6]:PORT. Errors never quote `text`, which may be a token."""
    found = re.fullmatch(r"(?:\[([0-9a-fA-F:.]+)\]|([\w.-]+))(?::(\d{1,5}))?", text, re.ASCII)
    if found is None or (found[3] and not 0 < int(found[3]) < 2**16):
        raise ValueError("write HOST:PORT or [IPV6]:PORT, with a port from 1 to 65535")
    ipv6_host, other_host, port = found.groups()
    host = ipv6_host or other_host
    # DNS allows 63 characters between two dots. A token has 64, so this catches one without "@".
    if not all(0 < len(label) < 64 for label in host.rstrip(".").split(".")):
        raise ValueError("that is not a host name; a token must be followed by @HOST:PORT")
    if host == "localhost" and not try_port(host, 0):  # /etc/hosts lacks the name
        host = LOOPBACK
    return Address(host, int(port or default_port))


def is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def try_port(host: str, port: int) -> int:
    """Returns `port`, or any free port for 0, if a server could listen there now. Otherwise 0.

    Only a local address can be bound, so try_port(host, 0) also tells whether `host` is ours.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with contextlib.suppress(OSError), socket.socket(family) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((host, port))
        return int(probe.getsockname()[1])
    return 0


def address_of_interface(name: str) -> str | None:
    """The interface's IPv4 address, or else its IPv6 address. None if it has none or is unknown."""
    with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:
        answer = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("40s", name.encode()))
        return socket.inet_ntoa(answer[20:24])  # sin_addr within the struct ifreq
    return _ipv6_addresses().get(name)


def _rows(table: str) -> list[list[str]]:
    """The words of each line in a file of /proc/net."""
    with contextlib.suppress(OSError):  # the kernel may lack IPv6
        return [line.split() for line in Path("/proc/net", table).read_text().splitlines()]
    return []


def _ipv6_addresses() -> dict[str, str]:
    """One global address for each interface, preferably a permanent one."""
    permanent: dict[str, str] = {}
    temporary: dict[str, str] = {}
    for address, _, _, scope, flags, interface in _rows("if_inet6"):
        if scope == _GLOBAL_SCOPE and not int(flags, 16) & _UNUSABLE:
            found = temporary if int(flags, 16) & _TEMPORARY else permanent
            found[interface] = str(ipaddress.IPv6Address(int(address, 16)))
    return {**temporary, **permanent}


def address_towards(members: Iterable[Address]) -> str | None:
    """The local address from which the kernel would reach the first routable member."""
    for member in members:
        with contextlib.suppress(OSError):
            found = socket.getaddrinfo(*member, type=socket.SOCK_DGRAM)
            ipv4_first = sorted(found, key=lambda each: each[0])
            for family, kind, _, _, address in ipv4_first:
                with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
                    probe.connect(address)  # for UDP this only chooses a route
                    return str(probe.getsockname()[0])
    return None


def address_of_host_name() -> str | None:
    """The address of this machine's host name, if that is one of its own and not loopback."""
    with contextlib.suppress(OSError, UnicodeError):
        host = socket.gethostbyname(socket.gethostname())
        if not is_loopback(host) and try_port(host, 0):
            return host
    return None


def _routes() -> list[_Route]:
    """All routes, the best first: default routes before others, and then IPv4 before IPv6."""
    routes = []
    for row in _rows("route")[1:]:  # only this table has a header
        interface, metric, mask = row[0], int(row[6]), int(row[7], 16)
        routes.append(_Route(mask != 0, False, metric, interface))
    for row in _rows("ipv6_route"):
        prefix_length, metric, interface = row[1], int(row[5], 16), row[9]
        routes.append(_Route(prefix_length != "00", True, metric, interface))
    return sorted(routes)


def _address_at(interface: str, is_ipv6: bool) -> str | None:
    """The interface's address of this family. None if it has none, or only a loopback address."""
    host = _ipv6_addresses().get(interface) if is_ipv6 else address_of_interface(interface)
    return host if host and (":" in host) == is_ipv6 and not is_loopback(host) else None


def routed_address() -> str | None:
    """The address of the interface with the default route, or else with any route. IPv4 first."""
    for route in _routes():
        if host := _address_at(route.interface, route.is_ipv6):
            return host
    return None


class OwnHost:
    """Finds a replacement if this machine loses the address `host`, as when a laptop roams.

    An address that the machine never had itself, such as that of its NAT, is never replaced.
    """

    def __init__(self, host: str, may_change_interface: bool) -> None:
        self._host = host
        self._may_change_interface = may_change_interface
        self._is_ipv6 = ":" in host
        self._own_ip = ""  # the IP address of `host`, if this machine has that address
        self._interfaces: list[str] = []  # those that have that address at the start
        with contextlib.suppress(OSError):
            ip = host if self._is_ipv6 else socket.gethostbyname(host)
            self._own_ip = ip if try_port(ip, 0) else ""
            names = (name for _, name in socket.if_nameindex())
            self._interfaces = [name for name in names if _address_at(name, self._is_ipv6) == ip]

    def find(self) -> str | None:
        """`host` if it still works; else the address of its interface or of the default route."""
        if not self._own_ip or try_port(self._own_ip, 0):
            return self._host
        names = list(self._interfaces)
        if self._may_change_interface:
            defaults = [route for route in _routes() if not route.is_specific]
            names += [route.interface for route in defaults if route.is_ipv6 == self._is_ipv6]
        hosts = (_address_at(name, self._is_ipv6) for name in names)
        return next((host for host in hosts if host and try_port(host, 0)), None)
