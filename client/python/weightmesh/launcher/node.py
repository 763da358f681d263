"""Node: the daemon of one launch. It gets its ports here, and starts again when it dies."""

from __future__ import annotations

import re
import signal
import time
from pathlib import Path
from typing import NamedTuple, Sequence

from . import addresses
from .addresses import LOOPBACK, Address, try_port
from .children import ends_with_parent
from .command_line import Request
from .daemon import Daemon
from .messages import describe_end, say

_STARTS_MAX = 5  # another launcher may take a port between its choice and the daemon's start
_RESTART_PAUSE_SECONDS_MAX = 30.0
_LOG_BYTES_AT_ONCE = 1 << 20
_OPTIONS_FOR_UCX = {
    "--config",
    "--data-ports",
    "--device",
    "--gpu-snapshots",
    "--insecure-tcp-weights",
    "--paths",
}


class Hosts(NamedTuple):
    listen: str
    told: str  # to other machines


def choose_hosts(request: Request, routed: str | None) -> Hosts:
    """`routed` is this machine's address on the way to a member, if it joins."""
    if request.address is not None:
        host = addresses.address_of_interface(request.address.host) or request.address.host
        if try_port(host, 0):
            return Hosts(host, host)
    elif routed is None and request.replicas is None:
        host = LOOPBACK
    else:
        # The nodes of a cluster know each other by name. Their default routes may lead elsewhere.
        named = addresses.address_of_host_name() if request.slurm and not routed else None
        host = routed or named or addresses.routed_address() or ""
        if not host:
            say("this machine has no IPv4 network, so no other one can join; see --address")
            host = LOOPBACK
    if addresses.is_loopback(host):
        return Hosts(host, host)
    return Hosts("::" if ":" in host else "0.0.0.0", host)


class Node:
    """Starts the daemon with further `options`. RuntimeError: it does not start."""

    def __init__(
        self, program: Path, folder: Path, request: Request, hosts: Hosts, options: Sequence[str]
    ) -> None:
        outer_port = request.address.port if request.address else 0
        fixed_port = request.port or (addresses.CONTROL_PORT if outer_port else 0)
        is_private = request.address is None and addresses.is_loopback(hosts.listen)
        usual_port = 0 if request.port == 0 or is_private else addresses.CONTROL_PORT
        given = {each.partition("=")[0] for each in request.daemon_options}
        if not given & _OPTIONS_FOR_UCX and not Path("/dev/infiniband").exists():
            options = [*options, "--paths=stream"]  # closes UCX's port, which has no TLS
        for attempt in range(1, _STARTS_MAX + 1):
            port = fixed_port or _choose_port(hosts.listen, usual_port, attempt)
            page = Address(LOOPBACK, _choose_port(LOOPBACK, addresses.PAGE_PORT, attempt))
            self.address = Address(hosts.told, outer_port or port)
            is_everywhere = hosts.listen in ("::", "0.0.0.0")
            self.inner_address = Address(LOOPBACK if is_everywhere else hosts.listen, port)
            self.page: str | None = None
            self.daemon = Daemon(
                program,
                folder,
                f"--advertise={self.address}",
                *([] if "--http" in given else [f"--http={page}"]),
                *options,
                *request.daemon_options,
                listen=str(Address(hosts.listen, port)),
                log_path=request.log_file,
            )
            self._log_read = self.daemon.log.stat().st_size if self.daemon.log.exists() else 0
            try:
                self._start()
                break
            except RuntimeError as error:
                is_fixed = fixed_port and not try_port(hosts.listen, fixed_port)
                if is_fixed or attempt == _STARTS_MAX or "in use" not in str(error):
                    raise
        self._pause_seconds = 0.0
        self._restart_at: float | None = None
        self.show_warnings()

    def watch(self) -> None:
        """Starts a dead daemon again: at once, or ever more slowly if it keeps dying."""
        code = self.daemon.poll()
        if code is None:
            return
        now = time.monotonic()
        if self._restart_at is None:
            if now - self._started_at > _RESTART_PAUSE_SECONDS_MAX:
                self._pause_seconds = 0
            self._restart_at = now + self._pause_seconds
            self._pause_seconds = min(2 * self._pause_seconds + 0.5, _RESTART_PAUSE_SECONDS_MAX)
            say(f"the daemon {describe_end(code)}. It starts again; until then trainers are alone")
        if now >= self._restart_at:
            self._restart_at = None
            try:
                self._start()
            except RuntimeError as error:
                say(str(error))

    def show_warnings(self) -> None:
        """Shows the warnings and errors that the log has got since the last call."""
        try:
            with self.daemon.log.open("rb") as log:
                log.seek(self._log_read)
                lines, newline, _ = log.read(_LOG_BYTES_AT_ONCE).rpartition(b"\n")
        except OSError:  # the user has removed the log
            return
        self._log_read += len(lines + newline)
        for line in lines.decode(errors="replace").splitlines():
            if found := re.search(r"(http://\S+) shows the mesh", line):
                self.page = found[1]
            if " attach refused: " in line:  # usual before a join; the trainer tells real refusals
                continue
            if found := re.fullmatch(r"\S+ ((?:warning|error) .*)|weightmeshd: (.*)", line):
                say(found[1] or found[2], speaker="weightmeshd")

    def _start(self) -> None:
        self._started_at = time.monotonic()
        self.daemon.start(start_new_session=True, preexec_fn=ends_with_parent(signal.SIGKILL))


def _choose_port(host: str, usual: int, attempt: int) -> int:
    return (attempt == 1 and try_port(host, usual)) or try_port(host, 0)
