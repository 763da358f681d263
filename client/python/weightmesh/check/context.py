"""What each check of `weightmesh check` works with: the settings, a recorder, and daemons.

The checks run in worker processes, each of which creates one Context. Most checks need a real
weightmeshd, the daemon that exchanges weights, and the Context starts such daemons in its private
folder. They use TLS with certificates from the settings' secret *token*, so that a second machine
with the same token can connect.
"""

from __future__ import annotations

import itertools
import logging
import re
import signal
from pathlib import Path
from typing import NamedTuple

from .._base.children import ends_with_parent
from ..launcher.arguments.job_token import Token
from ..launcher.host.addresses import parse_address
from ..launcher.host.programs import Programs
from ..launcher.node.ctl import Ctl, DaemonClient
from ..launcher.node.daemon import Daemon
from ..launcher.node.handshakes import peer_name
from .doctor import Examination, examine
from .groups import Settings
from .results import Recorder

_UNSPECIFIED_HOSTS = "0.0.0.0", "::"


class RunningDaemon(NamedTuple):
    """A daemon's process, and a client for querying it."""

    process: Daemon
    client: DaemonClient

    @property
    def socket(self) -> str:
        return self.process.socket

    def examine(self) -> Examination:
        """Runs `weightmeshctl doctor`, which measures the daemon's paths and looks for problems."""
        return examine(self.client)


class _GpuWarnings(logging.Handler):
    """Collects the library's warnings that it has fallen back from the GPU to the CPU."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.texts: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if re.search("GPU|host memory", text := record.getMessage()):
            self.texts.append(text)


class Context:
    """`folder` is the worker's own, and lies in the one that holds the settings."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.settings = Settings.read(folder.parent)
        self.recorder = Recorder(folder / "results")
        self._daemon_numbers = itertools.count()
        self._warnings = _GpuWarnings()
        logging.getLogger("weightmesh").addHandler(self._warnings)

    def make_ctl(self) -> Ctl:
        """A new issuer of certificates from the token, with a folder of its own."""
        token = Token(self.settings.token, "the settings")
        return Ctl(Programs.find().ctl, self.folder / f"tls{next(self._daemon_numbers)}", token)

    def start_daemon(self, *options: str, listen: str = "127.0.0.1:0") -> RunningDaemon:
        """Starts a daemon with TLS, as `weightmesh run` does. It ends with this process."""
        self.recorder.progress("starting a daemon")
        programs, ctl = Programs.find(), self.make_ctl()
        # The name is short because the path of a socket has at most 107 bytes.
        folder = self.folder / str(next(self._daemon_numbers))
        folder.mkdir()
        tls = ctl.certify("peer", peer_name("check", replicas=2))
        daemon = Daemon(programs.daemon, folder, f"--tls={tls}", *options, listen=listen)
        daemon.start(preexec_fn=ends_with_parent(signal.SIGKILL))
        # With port 0, only the daemon knows which port it has got.
        address = parse_address(daemon.address if listen.endswith(":0") else listen, 0)
        if address.host in _UNSPECIFIED_HOSTS:
            address = address._replace(host="127.0.0.1")
        return RunningDaemon(daemon, DaemonClient(programs.ctl, address, ctl.user_certificate))

    def raise_if_warned(self) -> None:
        """The library only warns when it falls back from the GPU to the CPU. A check must fail."""
        if self._warnings.texts:
            raise RuntimeError(self._warnings.texts[0])
