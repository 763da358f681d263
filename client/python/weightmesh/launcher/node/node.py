"""Supervises the daemon (weightmeshd) that one `weightmesh run` starts on its machine.

The daemon exchanges weights between this machine's *trainers*, which run the user's script, and the
other machines of the job. Training can go on without it for a while, so its death is not fatal.
This module chooses the daemon's options, restarts it when it dies or the machine's address changes,
and copies the warnings from its log to the user's terminal.

After the constructor, the launcher calls `watch` and `show_warnings` a few times a second, and
`show_repeats` at its end. `hosts` has the address on which the daemon listens, the one that it
advertises, and the `inner` one for this machine. `request` has the user's options.
"""

from __future__ import annotations

import functools
import itertools
import math
import re
import signal
import time
from pathlib import Path
from collections.abc import Iterable, Sequence

from ..._base import once
from ..._base.children import ends_with_parent
from ..._base.messages import describe_end, say
from ..arguments.request import Request
from ..host.addresses import LOOPBACK, PAGE_PORT, Address, OwnHost, try_port
from .daemon import Daemon
from .job_link import JobLink
from .ports import Hosts
from .repeats import RepeatFilter

_STARTS_MAX = 5  # another launcher may take a port between its choice and the daemon's start
# The daemon's errors for that. The other launcher may have released the port again by the time that
# the daemon looks for the cause.
_PORT_CONFLICT = re.compile("in use|the port is free now")
_RESTART_PAUSE_SECONDS_MAX = 30.0  # the limit of the backoff; a longer life resets it
# A new address must last this long before the daemon moves. Meanwhile the daemon saves the
# addresses of its peers.
_MOVE_SECONDS = 2
_LOG_BYTES_AT_ONCE = 1 << 20  # limits one poll, so that a flood cannot stall the launcher


class Node:
    """Starts the daemon on the first of `ports` that works. Raises RuntimeError if none does.

    `options` are further daemon options, and `job` is the channel to the daemon. `address` is where
    other machines reach it, and `inner_address` where this machine does.

    watch() moves between two states, and keeps the port:

    - Started: `_restart_at` is None. The daemon runs, or its death has not been noticed yet.
    - Backoff: the daemon is dead until `_restart_at`. Each early death doubles the pause.
    """

    def __init__(
        self,
        program: Path,
        folder: Path,
        request: Request,
        hosts: Hosts,
        ports: Iterable[int],
        options: Sequence[str],
        job: JobLink,
    ) -> None:
        self._job = job
        self._request = request
        self._pause_seconds = 0.0  # the backoff after the next death
        self._restart_at: float | None = None
        self._logged_at: dict[str, float] = {}  # when each kind of show-once warning was printed
        self._repeats = RepeatFilter()
        self._own_host = OwnHost(hosts.advertised, may_change_interface=request.address is None)
        self._address_confirmed_at = time.monotonic()  # when we last saw no reason to move
        self.page: str | None = None  # the URL of the status page, once the log has shown it
        given = {each.partition("=")[0] for each in request.daemon_options}
        fabric = ["--trusted-fabric"] if request.trusted_fabric else []
        self._options = (*options, *fabric, *request.daemon_options)
        self._make_daemon = functools.partial(Daemon, program, folder, log_path=request.log_file)
        failure = RuntimeError("no port is free")
        for attempt, port in enumerate(itertools.islice(ports, _STARTS_MAX)):
            # The status page is the other port that may have been in use, so a retry takes any.
            page_port = try_port(LOOPBACK, PAGE_PORT) if attempt == 0 else 0
            self._page_port = None if "--http" in given else page_port  # None: the user's choice
            self._configure(hosts, port)
            # The offset up to which the log has been read. Skip what earlier launches have written.
            self._log_offset = self.daemon.log.stat().st_size if self.daemon.log.exists() else 0
            try:
                self._start()
                return
            except RuntimeError as error:
                failure = error
                if not _PORT_CONFLICT.search(str(error)):
                    break
        raise failure

    def _configure(self, hosts: Hosts, port: int) -> None:
        """Prepares a daemon for these addresses, without starting it."""
        given = self._request.address
        self._hosts = hosts
        public_port = given.port if given and given.port else port  # a NAT may map the port
        self.address = Address(hosts.advertised, public_port)
        self.inner_address = Address(hosts.inner, port)
        http = [] if self._page_port is None else [f"--http={LOOPBACK}:{self._page_port}"]
        # --launched makes the daemon talk to us on its standard input.
        options = "--launched", f"--advertise={self.address}", *http, *self._options
        self.daemon = self._make_daemon(*options, listen=str(Address(hosts.listen, port)))

    def _follow_address(self) -> None:
        """Restarts the daemon if our address has changed. It keeps its identity, and reconnects."""
        # Our address if the machine still has it, or else its replacement, or None.
        host = self._own_host.find()
        listen, advertised = self._hosts
        if host is None or host == advertised:
            self._address_confirmed_at = time.monotonic()
        elif time.monotonic() > self._address_confirmed_at + _MOVE_SECONDS:
            self.daemon.kill()
            if listen == advertised:  # otherwise it is a wildcard, which still works
                listen = host
            self._configure(Hosts(listen, host), self.inner_address.port)
            say(f"this machine has another address now; its daemon moves to {self.address}")
            self._restart()

    def watch(self) -> None:
        """Restarts a dead daemon, with exponential backoff. Call it a few times a second."""
        self._follow_address()
        code = self.daemon.poll()
        if code is None:
            return
        now = time.monotonic()
        if self._restart_at is None:
            if now - self._started_at > _RESTART_PAUSE_SECONDS_MAX:
                self._pause_seconds = 0
            self._restart_at = now + self._pause_seconds
            self._pause_seconds = min(2 * self._pause_seconds + 0.5, _RESTART_PAUSE_SECONDS_MAX)
            say(
                f"the daemon {describe_end(code)}. Restarting it; until then the trainers are alone"
            )
        if now >= self._restart_at:
            self._restart()

    def _restart(self) -> None:
        """Starts the daemon again. If that fails, the next watch() sees one more death."""
        self._restart_at = None
        if self._page_port and not try_port(LOOPBACK, self._page_port):  # another job has it now
            self._page_port = 0
            self._configure(self._hosts, self.inner_address.port)
        self._job.update(may_return=self._request.is_open)  # the job may be running without us
        try:
            self._start()
        except RuntimeError as error:
            say(str(error))

    def show_warnings(self) -> None:
        """Prints the warnings and errors that the daemon has logged since the last call."""
        try:
            with self.daemon.log.open("rb") as log:
                log.seek(self._log_offset)
                lines, newline, _ = log.read(_LOG_BYTES_AT_ONCE).rpartition(b"\n")
        except OSError:  # the user has removed the log
            return
        self._log_offset += len(lines + newline)
        self._job.poll()  # so that the state of the job is as new as these lines
        for line in lines.decode(errors="replace").splitlines():
            if found := re.search(r"(http://\S+) shows the mesh", line):
                self.page = found[1]
            if " attach refused: " in line:  # usual before a join; the trainer logs real refusals
                continue
            # A log line is "TIME LEVEL TEXT", and a fatal error is "weightmeshd: TEXT".
            if found := re.fullmatch(r"\S+ ((?:warning|error) .*)|weightmeshd: (.*)", line):
                self._show(found[1] or found[2])
        self.show_repeats(time.monotonic())

    def show_repeats(self, now: float = math.inf) -> None:
        """Prints the summaries of repeated warnings that are due; by default all of them."""
        for line in self._repeats.take_due(now):
            say(line, speaker="weightmeshd")

    def _show(self, warning: str) -> None:
        """Prints one warning, unless it is expected or a duplicate."""
        if re.match(rf"warning node \w+ at {re.escape(str(self.address))} ", warning):
            return  # it is about this machine's own daemon before a restart
        # On a slow link, a daemon that leaves in order may be gone before its goodbye arrives. That
        # is expected once the job `is_ending`: a trainer on some machine has finished.
        if re.search(" has left the mesh| is silent: ", warning) and self._job.is_ending:
            return
        if re.search("a caller was refused: .* authority", warning):
            warning = "a machine with another token is connecting to this port"
            # This launch has drawn its token itself.
            if self._request.token is None and self._request.slurm is None:
                warning += (
                    ". It may belong to an earlier job that is still running. This launch has "
                    "generated a new token, so it is a new job. To rejoin a job after a restart, "
                    "start the first machine with --token-file"
                )
            self._show_once(warning)  # it comes with each attempt to connect
        elif self._request.local > 1 and "replica " in warning:
            self._show_once(warning)  # it may come for each local replica
        elif self._repeats.is_first(warning, time.monotonic()):  # repeats are summarized later
            say(warning, speaker="weightmeshd")

    def _show_once(self, warning: str) -> None:
        """Prints the warning, unless one of its kind was printed within once.SECONDS."""
        now = time.monotonic()
        self._logged_at = {
            kind: at for kind, at in self._logged_at.items() if now < at + once.SECONDS
        }
        # `kind_of` gives equal keys to warnings that differ only in their numbers.
        kind = once.kind_of(warning)
        if kind not in self._logged_at:
            self._logged_at[kind] = now
            say(warning, speaker="weightmeshd")

    def _start(self) -> None:
        """Starts the daemon, and waits until it serves. It dies with us, but not of a Ctrl-C."""
        self._started_at = time.monotonic()
        with self._job.open() as link:
            self.daemon.start(
                stdin=link, start_new_session=True, preexec_fn=ends_with_parent(signal.SIGKILL)
            )
