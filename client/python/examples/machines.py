"""Simulates several machines on this one, as network namespaces on one bridge.

Examples, tests and benchmarks use it from their main thread, to run weightmesh's daemons and other
processes over links of a chosen speed. Machine k has the interface "wire". That is one end of a
veth pair, whose other end is "port<k>" of a bridge in a further namespace, the *hub*.

It needs root and iproute2. No namespace has a route to the outside.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Callable
from collections.abc import Iterable

CHECKOUT = Path(__file__).resolve().parents[3]
BUILD = Path(os.environ.get("WEIGHTMESH_BUILD", CHECKOUT / "build/release")).resolve()

if TYPE_CHECKING:
    from weightmesh.launcher.node.daemon import Daemon
else:  # not imported, because a benchmark may want the package of another checkout
    _file = CHECKOUT / "client/python/weightmesh/launcher/node/daemon.py"
    _spec = importlib.util.spec_from_file_location("launcher_daemon", _file)
    _module = importlib.util.module_from_spec(_spec)
    _spec.loader.exec_module(_module)
    Daemon = _module.Daemon

_READY_SECONDS_MAX = 30  # for a server to start
_ENDING_SIGNALS = signal.SIGINT, signal.SIGTERM, signal.SIGHUP


def address(machine: int) -> str:
    return f"10.79.0.{machine + 1}"


def configure(*commands: str) -> None:
    """Runs commands whose words contain no spaces. Raises CalledProcessError if one fails."""
    for command in commands:
        subprocess.run(command.split(), check=True)


class Machines:
    """A context manager. Its end removes processes, namespaces and `folder`, also after Ctrl-C.

    `mbit` limits each link in both directions; 0: no limit. A link drops packets that would wait
    longer than `queue_ms`.
    """

    def __init__(self, count: int, mbit: int, queue_ms: int = 30) -> None:
        self.count = count
        self.make_daemon: Callable[..., Daemon] = Daemon  # a test may watch its daemons
        self._hub = f"weightmesh{os.getpid()}"
        self._names = [f"{self._hub}-{k}" for k in range(count)]
        self._mbit = mbit
        self._queue_ms = queue_ms
        # The processes that were started in each namespace.
        self._processes: dict[str, list[subprocess.Popen[bytes]]] = {
            name: [] for name in (*self._names, self._hub)
        }

    def __enter__(self) -> Machines:
        self._handlers = {each: signal.signal(each, _exit_on_signal) for each in _ENDING_SIGNALS}
        self.folder = Path(tempfile.mkdtemp(prefix="weightmesh-"))
        try:
            self._connect()
            if self._mbit:
                self._shape()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *unused: object) -> None:
        for number in _ENDING_SIGNALS:  # a second Ctrl-C must not interrupt the removal
            signal.signal(number, signal.SIG_IGN)
        for name in self._processes:
            self._kill_in(name)
            subprocess.run(["ip", "netns", "del", name], stderr=subprocess.DEVNULL, check=False)
        shutil.rmtree(self.folder, ignore_errors=True)
        for number, handler in self._handlers.items():
            signal.signal(number, handler)

    def start(
        self, machine: int, command: Iterable[object], **options: Any
    ) -> subprocess.Popen[bytes]:
        """Starts a process on the machine. `options` are those of subprocess.Popen."""
        return self._start_in(self._names[machine], command, **options)

    def start_server(self, machine: int, command: Iterable[object], ready: str) -> None:
        """Returns when the server has printed `ready`. Raises RuntimeError if it does not."""
        with tempfile.NamedTemporaryFile(dir=self.folder, suffix=".log", delete=False) as file:
            server = self.start(machine, command, stdout=file, stderr=file)
        log = Path(file.name)
        if not becomes_ready(server, lambda: ready in log.read_text()):
            raise RuntimeError(f"a server on machine {machine} did not start:\n{log.read_text()}")

    def start_daemon(self, machine: int, build: Path = BUILD) -> None:
        """Returns when the daemon serves at `socket(machine)`. All find each other by machine 0."""
        folder = self.folder / f"daemon-{machine}"
        folder.mkdir(exist_ok=True)
        daemon = self.make_daemon(
            build / "bin/weightmeshd",
            folder,
            f"--seed={address(0)}:7473",
            "--insecure-plaintext",
            "--http=none",
            listen=f"{address(machine)}:7473",
            socket_path=self.socket(machine),
        )
        environment = {**os.environ, "UCX_TLS": "tcp"}  # shared memory would bypass the links
        daemon.start(functools.partial(self.start, machine), env=environment)

    def start_daemons(self, build: Path = BUILD) -> None:
        for machine in range(self.count):
            self.start_daemon(machine, build)

    def socket(self, machine: int) -> str:
        """The path of the Unix socket at which a training script reaches the machine's daemon."""
        return f"{self.folder}/socket-{machine}"

    def sent_bytes(self, machine: int) -> int:
        """All that the machine has sent over its link, with headers."""
        command = ["ip", "-n", self._names[machine], "-json", "-stats", "link", "show", "wire"]
        return int(json.loads(subprocess.check_output(command))[0]["stats64"]["tx"]["bytes"])

    def set_rates(self, machine: int, receive_mbit: float, send_mbit: float) -> None:
        """Gives one machine's link other limits, at any time."""
        for name, device, mbit in (
            (self._hub, f"port{machine}", receive_mbit),
            (self._names[machine], "wire", send_mbit),
        ):
            limit = f"rate {mbit}mbit burst 64kb latency {self._queue_ms}ms"
            configure(f"tc -n {name} qdisc replace dev {device} root tbf {limit}")

    def kill(self, machine: int) -> None:
        """Ends all of its processes without a warning."""
        self._kill_in(self._names[machine])

    def _start_in(
        self, name: str, command: Iterable[object], **options: Any
    ) -> subprocess.Popen[bytes]:
        words = ["ip", "netns", "exec", name, *map(str, command)]
        self._processes[name].append(subprocess.Popen(words, start_new_session=True, **options))
        return self._processes[name][-1]

    def _kill_in(self, name: str) -> None:
        """Kills all processes in the namespace `name`."""
        while self._processes[name]:
            with self._processes[name].pop() as process, contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        # The children of a launcher or of Slurm have left those process groups.
        while pids := _others_in(name):
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def _connect(self) -> None:
        """Creates the namespaces, the bridge and the links."""
        hub = self._hub
        configure(f"ip netns add {hub}", f"ip -n {hub} link add name hub up type bridge")
        for k, name in enumerate(self._names):
            configure(
                f"ip netns add {name}",
                f"ip link add wire netns {name} type veth peer name port{k} netns {hub}",
                f"ip -n {name} addr add {address(k)}/24 dev wire",
                f"ip -n {name} link set lo up",
                f"ip -n {name} link set wire up",
                f"ip -n {hub} link set port{k} master hub up",
            )

    def _shape(self) -> None:
        """Limits both directions of each link to `mbit`."""
        for k, name in enumerate(self._names):
            self._limit(name, "wire", burst_kb=256)
            self._limit(self._hub, f"port{k}", burst_kb=256)

    def _limit(self, name: str, device: str, burst_kb: int) -> None:
        limit = f"rate {self._mbit}mbit burst {burst_kb}kb latency {self._queue_ms}ms"
        configure(f"tc -n {name} qdisc add dev {device} root tbf {limit}")


def becomes_ready(process: subprocess.Popen[bytes], is_ready: Callable[[], bool]) -> bool:
    """Waits for is_ready(). False if the process ends first, or takes too long."""
    end = time.monotonic() + _READY_SECONDS_MAX
    while not is_ready():
        if process.poll() is not None or time.monotonic() > end:
            return False
        time.sleep(0.02)
    return True


def _others_in(namespace: str) -> set[int]:
    """The ids of its processes, without this one. Empty if there is no such namespace."""
    listed = subprocess.run(["ip", "netns", "pids", namespace], capture_output=True, check=False)
    return set(map(int, listed.stdout.split())) - {os.getpid()}


def _exit_on_signal(number: int, _frame: object) -> None:
    sys.exit(128 + number)
