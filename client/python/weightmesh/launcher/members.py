"""The first contact with a member of a job: a TLS handshake with its daemon, and nothing more.

The handshake proves that both sides have the same token. The member's certificate also tells for
how many replicas the job waits, so a newcomer need not wait for that member's trainer.
"""

from __future__ import annotations

import contextlib
import re
import socket
import ssl
import time
from pathlib import Path
from typing import Any, NamedTuple, Sequence

from .addresses import Address
from .messages import say

_ANSWER_SECONDS_MAX = 10
_PAUSE_SECONDS = 0.25
_WRONG_TIME = 9, 10  # OpenSSL's X509_V_ERR_CERT_NOT_YET_VALID and X509_V_ERR_CERT_HAS_EXPIRED


class Contact(NamedTuple):
    own_host: str  # this machine's address on the way to the member
    replicas: int


def peer_name(machine: str, replicas: int) -> str:
    """The name in the certificate of a launcher's daemon."""
    return f"{machine}.of-{replicas}"


def find_member(members: Sequence[Address], certificate: Path, seconds: int) -> Contact:
    """Tries `members` until one answers. RuntimeError: all refuse, or none answers in time."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # the authority vouches for a member at any address
    context.set_alpn_protocols(["h2"])
    context.load_verify_locations(certificate / "authority.pem")
    context.load_cert_chain(certificate / "certificate.pem", certificate / "private_key.pem")
    end = time.monotonic() + seconds
    refused: dict[Address, str] = {}
    silent: dict[Address, str] = {}
    while True:
        for member in (each for each in members if each not in refused):
            try:
                return _shake_hands(member, context, min(seconds, _ANSWER_SECONDS_MAX))
            except RuntimeError as error:
                refused[member] = str(error)
            except OSError as error:
                reason = f"{member} does not answer ({error.strerror or error})"
                if member not in silent:
                    say(f"{reason}; trying for {seconds} s")
                silent[member] = reason
        if refused.keys() == set(members):
            raise RuntimeError(". ".join(refused.values()))
        if time.monotonic() > end:
            raise RuntimeError(
                f"{'. '.join({**silent, **refused}.values())}. Check that the job still runs "
                "there, and that no firewall blocks the port. Any other machine of the job will "
                "do, too"
            )
        time.sleep(_PAUSE_SECONDS)


def _shake_hands(member: Address, context: ssl.SSLContext, seconds: int) -> Contact:
    """RuntimeError is final. After OSError another try may succeed."""
    try:
        with socket.create_connection(member, seconds) as plain, context.wrap_socket(plain) as tls:
            certificate: Any = tls.getpeercert()
            own_host = tls.getsockname()[0]
            with contextlib.suppress(OSError):
                tls.recv(1)  # the daemon greets when it has checked this side's certificate
    except ssl.SSLCertVerificationError as error:
        if error.verify_code in _WRONG_TIME:
            raise RuntimeError(
                f"the clocks of this machine and of {member} differ by more than a day: set them"
            ) from None
        raise RuntimeError(
            f"the token is refused: {member} belongs to a job with another token. Copy the token "
            "and the address again from the job's first machine"
        ) from None
    except ssl.SSLError as error:
        if error.reason != "WRONG_VERSION_NUMBER":
            raise
        raise RuntimeError(
            f"the server at {member} speaks no TLS, so `weightmesh run` has not started it: "
            "check the port"
        ) from None
    for _, name in certificate.get("subjectAltName", ()):
        if found := re.fullmatch(r"spiffe://.*/peer/.*\.of-(\d+)", name):
            return Contact(own_host, int(found[1]))
    raise RuntimeError(
        f"`weightmesh run` has not started the daemon at {member}: join through another machine"
    )
