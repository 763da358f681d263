"""Tries a TLS handshake with another machine's daemon, to explain why a join fails.

`weightmesh run --join` names a *member*: a machine that is already in the training job. All
machines of a job share a secret *token*, from which their certificates are derived.

The local daemon does the real join, but it only knows that it got no answer. A handshake tells
apart a closed port, a firewall, a wrong token and a wrong clock. A successful one also reveals two
facts about the job, which peer_name() has encoded in the name in the member's certificate.
"""

from __future__ import annotations

import contextlib
import errno
import re
import socket
import ssl
from pathlib import Path
from typing import Any, Callable, NamedTuple

from ..host import proxy
from ..host.addresses import CONTROL_PORT, Address

_ANSWER_SECONDS_MAX = 2  # for each attempt; the caller tries again, so a slow member is not lost
_WRONG_TIME = 9, 10  # OpenSSL's X509_V_ERR_CERT_NOT_YET_VALID and X509_V_ERR_CERT_HAS_EXPIRED


class HandshakeResult(NamedTuple):
    """What one handshake with a member of the job has shown."""

    problem: str = ""  # the cause and the fix; empty if the member has our token
    is_final: bool = False  # retrying will not help
    is_closed: bool = False  # the machine answers, but nothing listens on the port
    own_host: str | None = None  # the local address of the connection
    replicas: int = 0  # the number of model copies with which the job begins; 0: unknown
    start_over: str = ""  # identifies the job's --start-over request; empty if it has none


def peer_name(machine: str, replicas: int, start_over: str = "") -> str:
    """The name for our daemon's certificate. Other launchers parse it, so its form is fixed.

    That form is MACHINE[.anew-START_OVER].of-REPLICAS, with "joins" as its end if `replicas` is 0.
    """
    if start_over:
        machine += f".anew-{start_over}"
    return f"{machine}.of-{replicas}" if replicas else f"{machine}.joins"


class Handshakes:
    """Makes handshakes with the user's certificate, which is in the folder `certificate`."""

    def __init__(self, certificate: Path) -> None:
        self._context = context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # the authority vouches for a member at any address
        context.set_alpn_protocols(["h2"])
        context.load_verify_locations(certificate / "authority.pem")
        context.load_cert_chain(certificate / "certificate.pem", certificate / "private_key.pem")

    def contact(self, member: Address) -> HandshakeResult:
        """Connects directly, and through the HTTP proxy only if that fails."""
        direct = self._contact(member, socket.create_connection)
        # `serves` says that a proxy is configured, and that `no_proxy` allows it for this member.
        if not direct.problem or not proxy.serves(member):
            return direct
        try:
            proxied = self._contact(member, proxy.connect)
        except proxy.ProxyError as error:
            return direct._replace(problem=f"{direct.problem}; and {error}")
        if not proxied.problem:
            return proxied._replace(own_host=None)  # the proxy may be on loopback
        if direct.is_final:
            return direct
        problem = f"{direct.problem}; and through the proxy, which must not inspect TLS, "
        # If the port is merely closed, the member may still start, whatever the proxy has met.
        is_final = proxied.is_final and not direct.is_closed
        return direct._replace(problem=problem + proxied.problem, is_final=is_final)

    def _contact(
        self,
        member: Address,
        connect: Callable[[Address, float], contextlib.AbstractContextManager[socket.socket]],
    ) -> HandshakeResult:
        """One handshake over a socket from connect(). A failure is returned, not raised."""
        try:
            with connect(member, _ANSWER_SECONDS_MAX) as plain:
                return self._shake_hands(member, plain)
        except ssl.SSLCertVerificationError as error:
            return HandshakeResult(_explain_refusal(member, error.verify_code), is_final=True)
        except OSError as error:
            if isinstance(error, ssl.SSLError) and error.reason == "WRONG_VERSION_NUMBER":
                text = f"the server at {member} does not use TLS, so `weightmesh run` has not"
                return HandshakeResult(f"{text} started it: check the port", is_final=True)
            return HandshakeResult(
                f"{member} does not answer: {_explain_silence(error)}",
                is_closed=isinstance(error, ConnectionRefusedError),
            )

    def _shake_hands(self, member: Address, plain: socket.socket) -> HandshakeResult:
        """Does the TLS handshake on the socket `plain`, and parses the member's peer_name()."""
        with self._context.wrap_socket(plain) as tls:
            certificate: Any = tls.getpeercert()
            own_host = tls.getsockname()[0]
            with contextlib.suppress(OSError):
                tls.recv(1)  # the daemon greets when it has checked this side's certificate
        for _, name in certificate.get("subjectAltName", ()):
            if found := re.fullmatch(r"spiffe://.*/peer/.*\.(?:of-(\d+)|joins)", name):
                replicas = int(found[1] or 0)
                anew = re.search(r"\.anew-([0-9a-f]{8})\.[^.]+$", name)
                start_over = anew[1] if anew else ""
                return HandshakeResult(own_host=own_host, replicas=replicas, start_over=start_over)
        return HandshakeResult(
            f"`weightmesh run` has not started the daemon at {member}: join through another one",
            is_final=True,
        )


def _explain_refusal(member: Address, verify_code: int) -> str:
    """The cause and the fix if the member's certificate fails our check with this OpenSSL code."""
    if verify_code in _WRONG_TIME:
        return f"the clocks of this machine and of {member} differ by more than a day: set them"
    fix = "Check the token, and the address and port that the job's first machine has printed"
    if member.port == CONTROL_PORT:
        fix += ": it uses a different port if another job occupies this one"
    return f"the token is refused: {member} belongs to a job with another token. {fix}"


def _explain_silence(error: OSError) -> str:
    """The likely cause if the connection or the handshake has failed with `error`."""
    if isinstance(error, socket.gaierror):
        return f"the name is not found ({error.strerror}); give the address instead"
    if isinstance(error, ConnectionRefusedError):
        return "the machine refuses the connection, so probably nothing listens on that port"
    if error.errno in (errno.ENETUNREACH, errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):
        return "this machine has no route to that address, or no address of its kind (IPv4, IPv6)"
    if isinstance(error, socket.timeout) or error.errno == errno.EHOSTUNREACH:
        return "the machine is off or busy, or NAT or a firewall is in the way"
    return f"the handshake has failed ({error.strerror or error})"
