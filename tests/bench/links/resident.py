"""Measures the resident memory of a benchmark's trainer process and its daemon, from /proc."""

from __future__ import annotations

import socket
import struct
from pathlib import Path


def daemon_of(socket_path: str) -> int:
    """Returns the pid of the daemon that listens on this Unix socket."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(socket_path)
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    return int(struct.unpack("3i", credentials)[0])


def resident_bytes(daemon: int | None) -> int:
    """Returns the anonymous and shared memory of this process and, if given, the daemon.

    Mapped program files are left out. The memory that the two share with each other counts once.
    """
    own, shared = zip(*(_kilobytes(process) for process in ("self", daemon) if process))
    return int(1024 * (sum(own) + max(shared)))


def _kilobytes(process: int | str) -> tuple[int, int]:
    """Returns the process's anonymous and shared resident memory."""
    lines = Path(f"/proc/{process}/status").read_text().splitlines()
    fields = {line.split(":")[0]: line.split()[1] for line in lines if line.startswith("Rss")}
    return int(fields["RssAnon"]), int(fields["RssShmem"])
