"""Starts, checks and ends the demo's processes.

A *node* is one daemon and its trainer, and stands for one machine. All run on this machine, over
loopback. Each new daemon is given the address of a running one as its *seed*, and finds the others
through that.

The demo calls `Cluster.start_daemon` for each node, then `Node.start_trainer`, `Cluster.check`
while they train, and `Cluster.end` last. A node's `daemon` and `trainer` are Child processes. A
child's `code` is its exit code, and is None while it runs and after the demo has killed it. Its
`check` raises Failure if that code is not 0. `flags(a_b=1)` gives the words of the option --a-b.
With --chaos the demo kills, pauses and restarts the processes at random.
"""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

from weightmesh._base import children
from weightmesh.launcher.host.addresses import LOOPBACK, PAGE_PORT, try_port
from weightmesh.launcher.node.daemon import Daemon

from .child import Child, Failure, log_ends
from .options import Options
from .trainer import Trainer, flags

RUN_ID = "letter"
_SYNC_INTERVAL_MS = 200  # short, because a run starts only after the daemons have exchanged status
_JOIN_TIMEOUT_MS = 30_000
_CHAOS_ROUND_DEADLINE_MS = 2000  # so that the others wait less for a replica that was killed
_EXIT_NOTHING_TO_JOIN = 3  # the exit code of a joining trainer that has found no run
_SOCKET_PATH_BYTES_MAX = 107  # the limit of sockaddr_un
# The log of a daemon that a bug of UCX has aborted contains this.
_UCX_ASSERTION = "req->send.wireup.type == UCP_WIREUP_MSG_EP_REMOVED"


class Node:
    """Node number `k`. Its logs, its daemon's state and its results are in `folder`."""

    def __init__(self, options: Options, folder: Path, k: int) -> None:
        self.k = k
        self.daemon = Child(f"daemon {k}", folder / f"daemon-{k}.log")
        result = folder / f"replica-{k}.json"
        self.trainer = Trainer(options, f"trainer {k}", folder / f"trainer-{k}.log", result)
        self.weights = result.with_suffix(".weights")
        self.address = ""  # of the daemon's control port; it changes at each start
        self.page = ""  # the address of its HTTP server
        self.events_read = 0  # the number of the last event that was fetched from the daemon
        self.drains = False  # the daemon was asked to leave
        self._options = options
        self._home = folder / f"daemon-{k}"
        self._socket = f"{self._home}/attach.sock"

    def start_daemon(self, seed: Node | None) -> None:
        """Returns when the daemon serves. One that is started again keeps its id and its socket."""
        if len(os.fsencode(self._socket)) > _SOCKET_PATH_BYTES_MAX:
            raise Failure(f"{self._socket} is too long for a socket; name a shorter --work-dir")
        self._home.mkdir(exist_ok=True)
        if self.drains and not self.trainer.is_running:
            # The trainer's exit code 0 is from the drain, and must not count as having finished.
            self.trainer.process = None
        self.drains = False
        self.events_read = 0
        words = flags(sync_interval_ms=_SYNC_INTERVAL_MS)
        words += flags(seed=seed.address) if seed else []
        # The first daemon's web page gets the usual port. If another process takes that at this
        # very moment, the second try lets the kernel choose.
        for port in (try_port(LOOPBACK, PAGE_PORT), 0):
            daemon = Daemon(
                self._options.weightmeshd,
                self._home,
                *words,
                f"--http={LOOPBACK}:{port}",
                socket_path=self._socket,
                log_path=str(self.daemon.log),
            )
            try:
                daemon.start(self.daemon.spawn)
                break
            except RuntimeError as error:
                if port == 0 or "in use" not in str(error):
                    raise self.daemon.failure(f"does not start ({error})") from None
        self.address = daemon.address
        pages = re.findall(r"http://(\S+) shows the mesh", daemon.log.read_text(errors="replace"))
        if not pages:
            raise self.daemon.failure("has no HTTP server")
        self.page = pages[-1]

    def start_trainer(self, joins: bool = False) -> None:
        """With `joins`, the trainer joins the running run instead of starting it."""
        options = self._options
        words = flags(method="mesh", run_id=RUN_ID, replica=self.k, replicas=options.nodes)
        words += flags(rounds=options.rounds_of(self.k), segments=options.segments)
        words += flags(workers=options.workers, peers=options.peers, schedule=options.schedule)
        words += flags(wire=options.wire, mode=options.mode, seed=options.seed)
        words += flags(pace_ms=options.pace_ms_of(self.k), socket=self._socket)
        words += flags(result=self.trainer.result, weights=self.weights)
        if options.chaos is not None:
            words += flags(round_deadline_ms=_CHAOS_ROUND_DEADLINE_MS)
            # A trainer that was held up then skips the rounds that it has missed. In lockstep the
            # others wait for it instead.
            words += [] if options.mode == "lockstep" else ["--keep-up"]
        if joins:
            words += ["--join", *flags(start_timeout_ms=_JOIN_TIMEOUT_MS)]
        self.weights.unlink(missing_ok=True)
        self.trainer.start(*words)

    def drain(self) -> None:
        """Asks the daemon to leave: the replica leaves the run, and then both processes end."""
        self.drains = True
        self.daemon.send(signal.SIGTERM)

    def has_finished(self) -> bool:
        """Whether the trainer has trained to the last round."""
        return self.trainer.code == 0 and not self.drains

    def is_aborted_by_ucx(self) -> bool:
        """UCX before 1.14 aborts when a peer dies during the first exchange of a connection."""
        return self.daemon.code == -signal.SIGABRT and _UCX_ASSERTION in self.daemon.log_end(100)

    def failure(self, what: str) -> Failure:
        logs = log_ends([self.trainer, self.daemon])
        return Failure(f"replica {self.k} {what}; the ends of its logs:\n{logs}")


class Cluster:
    def __init__(self, options: Options, folder: Path) -> None:
        self.nodes = [Node(options, folder, k) for k in range(options.nodes)]
        self._has_chaos = options.chaos is not None
        # A shell that has exec'd the demo may have left it children, which are not ours to end.
        self._inherited = children.list_children()

    def start_daemon(self, node: Node) -> None:
        """Starts the node's daemon, with any running one as its seed."""
        node.start_daemon(next((each for each in self.nodes if each.daemon.is_running), None))

    def came_too_late(self, node: Node) -> bool:
        """Whether its trainer has tried to join when the run was over."""
        found_no_run = node.trainer.code == _EXIT_NOTHING_TO_JOIN
        return found_no_run and any(each.has_finished() for each in self.nodes)

    def check(self) -> None:
        """Raises Failure if a daemon has ended unasked, or a trainer has failed."""
        for node in self.nodes:
            if node.daemon.code is None or (self._has_chaos and node.is_aborted_by_ucx()):
                continue
            # A crash raises here. A clean exit is a failure, too, unless the demo has asked for it.
            node.daemon.check()
            if not node.drains:
                raise node.daemon.failure("ended while it was needed")
        for node in self.nodes:
            if node.trainer.code and not self.came_too_late(node):
                node.trainer.check()

    def end(self) -> None:
        """Ends all children of the demo. The daemons come last, or they would wait for trainers."""
        # A process that --chaos has paused could not react to a signal.
        for child in children.list_children() - self._inherited:
            os.kill(child, signal.SIGCONT)
        daemons = {node.daemon.process.pid for node in self.nodes if node.daemon.process}
        children.end_children(spared=self._inherited | daemons)
        children.end_children(spared=self._inherited)
