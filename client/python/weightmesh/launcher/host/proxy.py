"""Opens a CONNECT tunnel through the HTTP proxy in `https_proxy`.

When `weightmesh run --join` cannot reach another machine, handshakes.py makes a test connection to
find out why. Behind a proxy that test must take the same way as the daemon, and a refusal by the
proxy must be explained to the user.

The daemon makes its own connections. daemon/control/channel/proxy.cc accepts the same forms of
`https_proxy` and `no_proxy`, so change both together.
"""

from __future__ import annotations

import base64
import contextlib
import ipaddress
import os
import re
import socket
from collections.abc import Iterator
from urllib.parse import unquote_to_bytes

from .addresses import Address, is_loopback, parse_address

_HEAD_BYTES_MAX = 16384  # limits the response headers that are read from the proxy
# Advice for the user, by the proxy's HTTP status.
_FIXES = {
    401: "refuses the user or the password: correct them in https_proxy",
    403: (
        "forbids it. Many allow only port 443: start a machine of the job with --port 443, which "
        "needs root or `sysctl net.ipv4.ip_unprivileged_port_start=443`. Or let a router or "
        "container map port 443 to its port 7473, and start it with --address HOST:443"
    ),
    407: "wants a valid user and password: set https_proxy=http://USER:PASSWORD@HOST:PORT",
}


class ProxyError(Exception):
    """The text has the cause and the fix, and never the password."""


def variable(name: str = "https_proxy") -> str:
    """The environment variable in lower or upper case; empty if it is not set."""
    return (os.environ.get(name) or os.environ.get(name.upper(), "")).strip()


def _is_excepted(target: Address, entry: str) -> bool:
    """Whether this entry of `no_proxy`, a domain or an IP network, matches `target`."""
    if entry.count(":") == 1 or "]" in entry:
        # The entry may end in a port. If that is the target's, only the host is left to compare.
        entry = re.sub(f":{target.port}$", "", entry).strip("[]")
    try:
        address = ipaddress.ip_address(target.host)
    except ValueError:  # the target is a name: it must be the entry's domain, or lie within it
        return f".{target.host.lower()}".endswith(f".{entry.lstrip('*.')}")
    try:
        return address in ipaddress.ip_network(entry, strict=False)
    except ValueError:
        return False


def serves(target: Address) -> bool:
    """Whether a proxy is configured, and `no_proxy` allows it for `target`."""
    entries = variable("no_proxy").lower().replace(",", " ").split()
    is_excepted = "*" in entries or any(_is_excepted(target, entry) for entry in entries)
    return bool(variable()) and not is_loopback(target.host) and not is_excepted


def _find() -> tuple[Address, bytes]:
    """The proxy's address, and USER:PASSWORD or b"". Raises ProxyError for a malformed URL."""
    url = re.sub("(?i)^http://", "", variable())
    user, _, place = url.rpartition("@")
    credentials = unquote_to_bytes(os.fsencode(user))
    if credentials and b":" not in credentials:
        credentials += b":"
    with contextlib.suppress(ValueError):
        if "://" not in url:  # no other scheme, such as socks5://, is supported
            return parse_address(place.partition("/")[0], 80), credentials
    raise ProxyError(
        "https_proxy is not used: it must have the form http://[USER:PASSWORD@]HOST:PORT"
    )


@contextlib.contextmanager
def connect(target: Address, seconds: float) -> Iterator[socket.socket]:
    """A connection that leads to `target`, or ProxyError. Each step takes at most `seconds`."""
    proxy, credentials = _find()
    request = f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n"
    if credentials:
        request += f"Proxy-Authorization: Basic {base64.b64encode(credentials).decode()}\r\n"
    try:
        connection = socket.create_connection(proxy, seconds)
    except OSError as error:
        why = error.strerror or error
        raise ProxyError(f"the proxy {proxy} is out of reach ({why}): check https_proxy") from None
    with connection:
        head = b""
        with contextlib.suppress(OSError):
            connection.sendall(f"{request}\r\n".encode())
            # Read single bytes, so that none of the tunnel's data is taken with the headers.
            while not head.endswith((b"\n\r\n", b"\n\n")) and len(head) < _HEAD_BYTES_MAX:
                if not (byte := connection.recv(1)):
                    break
                head += byte
        if not (found := re.match(rb"HTTP/\S+ (\d{3})", head)):
            raise ProxyError(f"the proxy {proxy} gives no answer for it in HTTP")
        status = int(found[1])
        if not 200 <= status < 300:
            fix = _FIXES.get(status, "does not reach it either")
            raise ProxyError(f"the proxy {proxy} (status {status}) {fix}")
        yield connection
