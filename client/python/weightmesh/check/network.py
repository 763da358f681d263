"""The network checks of `weightmesh check`, within this machine and to a second one.

A *path* is one way in which daemons move weights: their own TLS *stream*, TCP through the library
UCX, RDMA, or GPUDirect RDMA. For each path, two copies of a small model do a *gossip round*, which
must give exactly their mean. Then `weightmeshctl doctor` measures the path's speed.

Each daemon may use only the path under test, so that no fallback can hide a fault.

context.recorder.run(name, check) records a check as passed with the text that it returns, as failed
if it raises, or as not tested for NotTested. A KnownReplica has known weights, and its `exchange`
raises unless a round gives their mean. daemon.examine() runs doctor. In its result `host_memory`
and `gpu_memory` are the measured transfers, whose describe() returns the speed or raises the
problem.
"""

from __future__ import annotations

import time
from typing import Any

from ..launcher.host.addresses import parse_address
from ..launcher.node.handshakes import Handshakes
from . import groups
from .context import Context, RunningDaemon
from .doctor import Examination
from .gpu import is_refusal, usable_gpus
from .replicas import KnownReplica, in_two_threads
from .results import NOT_TESTED, NotTested, Result

_POLL_SECONDS = 0.2
# Doctor's checks that explain why a link fails. The data ports are not needed by these paths.
_LINK_PROBLEMS = "other daemons", "packet sizes"


def check_stream(context: Context) -> None:
    context.recorder.run(groups.STREAM, lambda: _check_on_loopback(context, "--paths=stream"))


def check_tcp(context: Context) -> None:
    options = "--paths=tcp", "--insecure-tcp-weights"
    context.recorder.run(groups.TCP, lambda: _check_on_loopback(context, *options))


def _check_on_loopback(context: Context, *options: str) -> str:
    """Checks the path in `options` between two daemons on this machine."""
    first = context.start_daemon(*options)
    daemons = first, context.start_daemon(*options, f"--seed={first.process.address}")
    context.recorder.progress("waiting for a gossip round")
    replicas = in_two_threads(lambda k: KnownReplica("check", k, daemons[k].socket))
    in_two_threads(lambda k: replicas[k].exchange())
    context.recorder.progress("waiting for doctor")
    return f"exact mean; {first.examine().host_memory.describe()}, within this machine"


def check_second_machine(context: Context) -> None:
    """Checks the stream, RDMA and GPUDirect to the other machine, until one does not pass."""
    if context.settings.has_second_machine:
        link = _Link(context)
        checks = {
            groups.LINK: link.check_stream,
            groups.RDMA: link.check_rdma,
            groups.GPUDIRECT: link.check_gpudirect,
        }
        for name, check in checks.items():
            if not context.recorder.run(name, check):
                break
    else:
        reason = "it needs two machines: run `weightmesh check --serve`"
        for name in groups.LINK, groups.RDMA, groups.GPUDIRECT:
            context.recorder.add(Result(name, NOT_TESTED, reason))


class _Link:
    """Both machines run these three checks in the same order, each with one replica.

    The last round of a check tells both whether they can run the next one. It also keeps each
    daemon alive until the other machine has finished measuring.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._settings = context.settings
        self._index = 1 if self._settings.seed else 0  # the machine that joins has a seed address
        self._daemon: RunningDaemon | None = None
        self._obstacle = ""  # why the next check cannot run

    def check_stream(self) -> str:
        daemon = self._start_daemon("--paths=stream")
        self._await_other_machine(daemon)
        replica, found = self._verify_and_measure(daemon, "stream")
        self._agree_on_next(replica, self._find_rdma_obstacle(found), "RDMA")
        return f"exact mean; {found.host_memory.describe()}"

    def check_rdma(self) -> str:
        if self._obstacle:
            raise NotTested(self._obstacle)
        daemon = self._start_daemon("--paths=rdma", "--trusted-fabric", "--gpu-snapshots=rdma")
        replica, found = self._verify_and_measure(daemon, "rdma")
        self._agree_on_next(replica, self._find_gpudirect_obstacle(found), "GPUDirect")
        return f"exact mean; {found.host_memory.describe()}"

    def check_gpudirect(self) -> str:
        if self._obstacle or self._daemon is None:
            raise NotTested(self._obstacle)
        gpu = usable_gpus(self._context)[0]
        options = {"gpu": gpu, "snapshot_memory": "cuda"}
        replica, found = self._verify_and_measure(self._daemon, "gpudirect", **options)
        replica.exchange()  # waits until the other machine has finished measuring
        replica.leave()
        self._context.raise_if_warned()
        return f"exact mean; {found.gpu_memory.describe()}"

    def _start_daemon(self, *options: str) -> RunningDaemon:
        """Replaces the last daemon, because only one port may be open to the other machine."""
        if self._daemon is not None:
            self._daemon.process.drain()
            while self._daemon.process.poll() is None:
                time.sleep(_POLL_SECONDS)
        settings = self._settings
        options += (f"--advertise={settings.advertise}", *settings.daemon_options)
        if settings.seed:
            options += (f"--seed={settings.seed}",)
        self._daemon = self._context.start_daemon(*options, listen=settings.listen)
        return self._daemon

    def _await_other_machine(self, daemon: RunningDaemon) -> None:
        """Waits until the daemon knows a peer. The joining machine probes by TLS to say why not."""
        self._context.recorder.progress("waiting for the other machine")
        seconds, seed = self._settings.join_seconds, self._settings.seed
        deadline = time.monotonic() + seconds
        handshakes = Handshakes(daemon.client.program, daemon.client.certificate)
        while len(daemon.client.query("topology")["nodes"]) < 2:
            is_late = time.monotonic() > deadline
            if seed:
                contact = handshakes.contact(parse_address(seed, 0))
                if contact.is_final or is_late:
                    raise RuntimeError(contact.problem or f"{seed} has not let this machine join")
            elif is_late:
                raise NotTested(f"none has joined within {seconds} s; --join-seconds waits longer")
            time.sleep(_POLL_SECONDS)

    def _verify_and_measure(
        self, daemon: RunningDaemon, run_id: str, **options: Any
    ) -> tuple[KnownReplica, Examination]:
        """Verifies one round, and then runs doctor. A failed round's error gets doctor's causes."""
        self._context.recorder.progress("waiting for a gossip round with the other machine")
        replica = KnownReplica(run_id, self._index, daemon.socket, **options)
        try:
            replica.exchange()
        except RuntimeError as error:
            problems = daemon.examine().problems
            causes = [
                problems[name] for name in (*_LINK_PROBLEMS, "host memory") if name in problems
            ]
            raise RuntimeError(". ".join([str(error), *causes])) from None
        self._context.recorder.progress("measuring the link")
        return replica, daemon.examine()

    def _agree_on_next(self, replica: KnownReplica, own_obstacle: str, feature: str) -> None:
        """Does a last round, which tells each machine whether the other can test `feature`."""
        self._context.recorder.progress("waiting for the other machine's measurement")
        # `exchange` returns whether both machines have set the flag.
        if not replica.exchange(flag=not own_obstacle):
            self._obstacle = own_obstacle or f"the other machine has no {feature}; see its report"
        replica.leave()

    def _find_rdma_obstacle(self, found: Examination) -> str:
        """Why this machine cannot test RDMA. Empty if it can."""
        if not found.rdma_devices:
            return "this machine has no RDMA device"
        # A daemon picks its RDMA devices by the address that it advertises.
        host = parse_address(self._settings.advertise, 0)._replace(port=0)
        options = "--paths=rdma,stream", "--trusted-fabric", *self._settings.daemon_options
        try:
            probe = self._context.start_daemon(*options, listen=str(host))
        except RuntimeError as error:
            return str(error)
        found = probe.examine()
        probe.process.kill()
        # The problem is empty if the daemon has opened an RDMA device without trouble.
        if found.uses_rdma or found.rdma_problem:
            return found.rdma_problem
        return (
            "no RDMA device belongs to this machine's address. Name one and an interface, as in "
            f"--daemon-option=--device={found.rdma_devices[0]} --daemon-option=--device=eth0"
        )

    def _find_gpudirect_obstacle(self, found: Examination) -> str:
        """Why this machine cannot test GPUDirect. Empty if it can."""
        try:
            usable_gpus(self._context)
        except (NotTested, RuntimeError) as error:
            return str(error)
        # The daemon has declined to hold GPU memory. Any other problem is left to the check.
        return found.gpu_memory.problem if is_refusal(found.gpu_memory.problem) else ""
