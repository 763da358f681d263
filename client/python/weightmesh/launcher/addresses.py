"""Parses network addresses, and finds the addresses and free ports of this machine.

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
from typing import Iterable, NamedTuple

LOOPBACK = "127.0.0.1"
CONTROL_PORT = 7473  # the daemon's default port, the only one that a job needs open
PAGE_PORT = 7475  # the default port of its status page
_SIOCGIFADDR = 0x8915  # the ioctl that returns an interface's IPv4 address
# Flags in /proc/net/if_inet6: a temporary address, and one that is a duplicate or deprecated.
_TEMPORARY, _UNUSABLE = 0x01, 0x08 | 0x20


class Address(NamedTuple):
    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_address(text: str, default_port: int) -> Address:
    """Parses HOST, HOST:PORT or [IPV6]:PORT. Errors never quote `text`, which may be a token."""
    found = re.fullmatch(r"(?:\[([0-9a-fA-F:.]+)\]|([\w.-]+))(?::(\d{1,5}))?", text, re.ASCII)
    if found is None or not 0 < int(found[3] or 1) < 2**16:
        raise ValueError("write HOST:PORT or [IPV6]:PORT, with a port from 1 to 65535")
    host = found[1] or found[2]
    if not all(0 < len(label) < 64 for label in host.rstrip(".").split(".")):
        raise ValueError("that is not a host name; a token must be followed by @HOST:PORT")
    if host == "localhost" and not try_port(host, 0):  # /etc/hosts lacks the name
        host = LOOPBACK
    return Address(host, int(found[3] or default_port))


def is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def try_port(host: str, port: int) -> int:
    """Returns `port`, or any free port for 0, if a server could listen there now. Otherwise 0."""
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
        return socket.inet_ntoa(answer[20:24])
    return _ipv6_addresses().get(name)


def _rows(table: str) -> list[list[str]]:
    """The words of each line in a file of /proc/net."""
    with contextlib.suppress(OSError):  # the kernel may lack IPv6
        return [line.split() for line in Path("/proc/net", table).read_text().splitlines()]
    return []


def _ipv6_addresses() -> dict[str, str]:
    """One global address for each interface, preferably a permanent one."""
    rows = [row for row in _rows("if_inet6") if row[3] == "00" and not int(row[4], 16) & _UNUSABLE]
    rows.sort(key=lambda row: not int(row[4], 16) & _TEMPORARY)
    return {row[5]: str(ipaddress.IPv6Address(int(row[0], 16))) for row in rows}


def address_towards(members: Iterable[Address]) -> str | None:
    """The local address that the kernel would use to reach the first routable member."""
    for member in members:
        with contextlib.suppress(OSError):
            found = socket.getaddrinfo(*member, type=socket.SOCK_DGRAM)
            for family, kind, _, _, address in sorted(found, key=lambda each: each[0]):
                with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
                    probe.connect(address)
                    return str(probe.getsockname()[0])
    return None


def address_of_host_name() -> str | None:
    """The address of this machine's host name, if that is one of its own and not loopback."""
    with contextlib.suppress(OSError, UnicodeError):
        host = socket.gethostbyname(socket.gethostname())
        if not is_loopback(host) and try_port(host, 0):
            return host
    return None


def _routes() -> list[tuple[bool, bool, int, str]]:
    """All routes as (is not a default route, is IPv6, metric, interface), the best first."""
    routes = [(int(row[7], 16) != 0, False, int(row[6]), row[0]) for row in _rows("route")[1:]]
    routes += [(row[1] != "00", True, int(row[5], 16), row[9]) for row in _rows("ipv6_route")]
    return sorted(routes)


def _address_at(interface: str, is_ipv6: bool) -> str | None:
    host = _ipv6_addresses().get(interface) if is_ipv6 else address_of_interface(interface)
    return host if host and (":" in host) == is_ipv6 and not is_loopback(host) else None


def routed_address() -> str | None:
    """The address of the interface with the default route, or else with any route. IPv4 first."""
    return next(filter(None, (_address_at(name, ipv6) for _, ipv6, _, name in _routes())), None)


class OwnHost:
    """Finds a replacement if this machine loses the address `host`, as when a laptop roams.

    An address that the machine never had itself, such as that of its NAT, is never replaced.
    """

    def __init__(self, host: str, may_change_interface: bool) -> None:
        self._host = host
        self._may_change_interface = may_change_interface
        self._is_ipv6 = ":" in host
        self._number = ""  # the IP address of `host`, if this machine has that address
        self._interfaces: list[str] = []
        with contextlib.suppress(OSError):
            number = host if self._is_ipv6 else socket.gethostbyname(host)
            self._number = number if try_port(number, 0) else ""
            names = (name for _, name in socket.if_nameindex())
            self._interfaces = [n for n in names if _address_at(n, self._is_ipv6) == number]

    def find(self) -> str | None:
        """`host` if it still works; else the address of its interface or of the default route."""
        if not self._number or try_port(self._number, 0):
            return self._host
        defaults = [route[3] for route in _routes() if route[:2] == (False, self._is_ipv6)]
        names = self._interfaces + defaults * self._may_change_interface
        hosts = (_address_at(name, self._is_ipv6) for name in names)
        return next((host for host in hosts if host and try_port(host, 0)), None)
