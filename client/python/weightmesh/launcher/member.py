"""Member: takes this machine into a training job, by starting a daemon that finds the others.

A *launch* is one `weightmesh run`, and a *job* is the launches on all machines, its *members*. The
*first* machine opens a job, and the others join through any member, with the job's secret *token*.
A job is *open* if other machines can take part. The *daemon* exchanges the weights of the model's
copies, the *replicas*, with the other machines. Node supervises it.

Under Slurm nobody copies a token by hand: task 0 publishes it, with its address, in *join files*.
"""

from __future__ import annotations

import hashlib
import os
import re
import secrets
import socket
import time
from pathlib import Path
from typing import Callable, NamedTuple

from .._base import regime
from .._base.job import JOB_START_OVER_VARIABLE
from .._base.messages import JOB_IS_OVER, Stop, say
from . import start_over, unused_token
from .arguments.job_token import Token
from .arguments.request import Request
from .ended_job import EndMarker
from .host.addresses import Address
from .host.folder import boot_id
from .host.programs import Programs
from .host.signals import ENDING, Signals
from .join_files import JoinFiles, JoinTarget
from .node import ports
from .node.ctl import Ctl, DaemonClient
from .node.handshakes import Handshakes, peer_name
from .node.job_link import JobLink
from .node.node import Node
from .rendezvous import Rendezvous
from .trainer_monitor import STOPPED, TOO_LATE

_POLL_SECONDS = 0.25  # while the daemon ends; a signal wakes us at once
# How long the daemon may take to tell the other machines that we leave, before it is killed.
_DRAIN_SECONDS_MAX = 60


class Joined(NamedTuple):
    """What is known once this machine is in the job."""

    node: Node
    replicas: int  # the number with which the job begins
    hosts: ports.Hosts  # this machine's addresses
    client: Callable[[], DaemonClient]  # for queries; a restart may change the daemon's address


class Member:
    """Call `join` once, and `leave` last, also if `join` has failed."""

    def __init__(self, request: Request, programs: Programs, folder: Path) -> None:
        self._request = request
        self._programs = programs
        self.folder = folder  # private to this launch
        self.join_files = JoinFiles(request.slurm, request.command) if request.slurm else None
        self.token = request.token or Token.draw()
        self.end_marker = EndMarker(request.token_file, self.token, request.is_first)
        self.job = JobLink()  # the daemon's view of the job; `join` replaces this empty one
        self.node: Node | None = None  # None until the daemon has started
        self._start_over: dict[str, str] = {}  # environment variables for the trainers
        host = re.sub(r"[^A-Za-z0-9_-]", "_", socket.gethostname().partition(".")[0]) or "machine"
        # This machine in messages.
        self.title = f"task {request.slurm.number} on {host}" if request.slurm else host
        # It is randomized, because clones of a machine may share a host name.
        self.replica_prefix = f"{host}-{secrets.token_hex(3)}" if request.is_open else host

    @property
    def run_id(self) -> str:
        return os.environ.get("WEIGHTMESH_RUN_ID") or self.token.run_id()

    def join(self) -> Joined:
        """Starts the daemon, and waits until it is in the job. Raises Stop if that job is over."""
        request, join_files = self._request, self.join_files
        self._check_previous_launch()
        # Under Slurm, a launch that follows a failure on this node returns to the same job.
        earlier = join_files.of_earlier_launch() if join_files else None
        members = self._find_members(earlier)

        # Probe those members with a certificate derived from the token, and choose our address.
        ctl = Ctl(self._programs.ctl, self.folder / "tls", self.token)
        handshakes = Handshakes(self._programs.ctl, ctl.user_certificate)
        rendezvous = Rendezvous(members, handshakes, request.join_seconds) if members else None
        replicas = rendezvous.replicas if rendezvous else request.replicas or request.local
        hosts = ports.choose_hosts(request, rendezvous.own_host if rendezvous else None)
        # With a token that is not new, this launch may be a restart within a running job.
        known_token = earlier if join_files else request.token
        may_return = request.is_open and known_token is not None
        needs_same_port = request.is_first or ports.fixed_port(request)
        if may_return and needs_same_port and not join_files:
            # The previous launch of this job may still be ending, and hold the port.
            ports.await_predecessor(request, hosts, handshakes)

        # Start the daemon.
        self.job = JobLink(
            machine=str(_machine_id(request, hosts)),
            opens=request.is_first,
            replicas=replicas if request.is_open else 0,
            # No other machine can take the place of one that fails.
            is_fixed=join_files is not None or not request.is_open,
            may_return=may_return,
            trainers=request.local,
        )
        self._start_over = start_over.variables(request, request.is_first)
        # The name in our certificate tells other launchers the job's size and its start-over id.
        name = peer_name(self.replica_prefix, replicas, self._learn_start_over(rendezvous))
        options = [f"--tls={ctl.certify('peer', name)}"]
        options += [f"--seed={member}" for member in members]
        former_port = earlier.address.port if earlier and request.is_first else 0
        free = ports.ports_to_try(request, hosts, self.token, former_port)
        node = Node(self._programs.daemon, self.folder, request, hosts, free, options, self.job)
        self.node = node

        # Wait until it has found the job. Slurm's task 0 tells the other tasks where to look.
        if rendezvous:
            rendezvous.await_job(node, self.job, join_files, self.end_marker)
            if join_files:
                join_files.acknowledge()
            replicas = self.job.replicas or rendezvous.replicas
            self._learn_start_over(rendezvous)
        elif join_files:
            join_files.publish(JoinTarget(self.token, node.address))
        if self.job.flag("is_over"):
            raise Stop(STOPPED if self.job.flag("is_stopped") else TOO_LATE, JOB_IS_OVER)
        node.show_warnings()

        def client() -> DaemonClient:
            return DaemonClient(self._programs.ctl, node.inner_address, ctl.user_certificate)

        return Joined(node, replicas, hosts, client)

    def variables(self, joined: Joined) -> dict[str, str]:
        """The variables by which the script's weightmesh.Mesh finds its daemon and run."""
        return {
            "WEIGHTMESH_SOCKET": joined.node.daemon.socket,
            "WEIGHTMESH_RUN_ID": self.run_id,
            "WEIGHTMESH_REPLICAS_MIN": str(joined.replicas),
            "WEIGHTMESH_MUST_JOIN": str(int(self._request.is_open)),
            **self._start_over,
            **({regime.VARIABLE: self._request.regime} if self._request.regime else {}),
        }

    def leave(self, has_finished: bool, signals: Signals) -> None:
        """Lets the daemon tell the others that we leave. A timeout or an ending signal kills it."""
        if (node := self.node) is None:
            return
        self.job.update(trainers=0, has_finished=has_finished, leaves=True)
        end = time.monotonic() + _DRAIN_SECONDS_MAX
        has_logged = False
        while node.daemon.poll() is None and time.monotonic() < end:
            if any(number in ENDING for number in signals.wait(_POLL_SECONDS)):
                break
            self.job.poll()
            if self.job.flag("awaits_lost") and not has_logged:
                has_logged = True
                say("waiting a few seconds to notify an unreachable machine that the job has ended")
        self.job.poll()
        node.daemon.kill()

    def _check_previous_launch(self) -> None:
        """Acts on the files that the previous launch on this machine has left."""
        request = self._request
        if request.is_open:
            # The first machine refuses once if a launch has noted that this token's job is over.
            self.end_marker.watch()
        if request.needs_new_token and (unused := unused_token.take(request)):
            self.token = unused
            say("the previous launch failed before training began, so its token is used again")

    def _find_members(self, earlier: JoinTarget | None) -> list[Address]:
        """Returns the members through which to join. Under Slurm it also adopts their token."""
        request, join_files = self._request, self.join_files
        members, target = request.members, earlier
        if join_files and not request.is_first:
            target = join_files.take(request.join_seconds)
            members = [target.address]
        if target:
            self.token = target.token
        return members

    def _learn_start_over(self, rendezvous: Rendezvous | None) -> str:
        """Returns the id of the job's --start-over request, or "" if it has none.

        A machine that joins learns the id from the member that it has reached, and keeps it for its
        trainers.
        """
        if rendezvous and rendezvous.start_over:
            self._start_over[JOB_START_OVER_VARIABLE] = rendezvous.start_over
        return self._start_over.get(JOB_START_OVER_VARIABLE, "")


def _machine_id(request: Request, hosts: ports.Hosts) -> int:
    """An id by which the job recognizes this machine when it returns after a restart.

    The host name is unsuitable, because each new container has another. The address alone is not
    enough, because machines behind different routers may have the same one.
    """
    try:
        system = boot_id()
    except OSError:
        system = socket.gethostname()
    public_port = request.address.port if request.address else 0
    task_number = request.task.number if request.task else None
    place = f"{system} {hosts.advertised} {public_port} {task_number}"
    return int(hashlib.sha256(place.encode()).hexdigest()[:16], 16) or 1  # 0 is not a valid id
