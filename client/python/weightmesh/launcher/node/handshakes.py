"""Tries a TLS handshake with another machine's daemon, to explain why a join fails.

`weightmesh run --join` names a *member*: a machine that is already in the training job. All
machines of a job share a secret *token*, from which their certificates are derived.

`weightmeshctl contact` makes the handshake, and words its failure. A successful one also reveals
two facts about the job, which peer_name() has encoded in the name in the member's certificate.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

from ..host.addresses import Address
from .ctl import DaemonClient

_ANSWER_MS_MAX = 2000  # for each attempt; the caller tries again, so a slow member is not lost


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


class Handshakes(NamedTuple):
    """Makes handshakes by weightmeshctl, with the user's certificate from that folder."""

    program: Path
    certificate: Path

    def contact(self, member: Address) -> HandshakeResult:
        client = DaemonClient(self.program, member, self.certificate)
        found = client.query("contact", f"--timeout-ms={_ANSWER_MS_MAX}")
        if found["problem"]:
            return HandshakeResult(found["problem"], found["is_final"], found["is_closed"])
        facts = re.search(r"(?:\.anew-([0-9a-f]{8}))?\.(?:of-(\d+)|joins)$", found["name"])
        if facts is None:
            return HandshakeResult(
                f"`weightmesh run` did not start the daemon at {member}: join through another one",
                is_final=True,
            )
        return HandshakeResult(
            own_host=found["own_host"] or None,
            replicas=int(facts[2] or 0),
            start_over=facts[1] or "",
        )
