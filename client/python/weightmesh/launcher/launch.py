"""One launch, step by step: find the job, start the daemon and the trainers, watch, drain."""

from __future__ import annotations

import dataclasses
import os
import re
import secrets
import shlex
import signal
import socket
import time
from pathlib import Path
from typing import Callable

from . import job_token
from .addresses import Address
from .children import GRACE_SECONDS, end_children, reap_orphans
from .command_line import Request
from .ctl import Ctl
from .job_token import Token
from .members import find_member, peer_name
from .messages import say
from .node import Node, choose_hosts
from .programs import Programs
from .signals import ENDING, Signals
from .trainers import Trainers, trainer_environments

_WATCH_SECONDS = 0.5
_MEETING_PAUSE_SECONDS = 0.05
_DRAIN_SECONDS_MAX = 60
_SIGNALS_UNTIL_KILL = 3


@dataclasses.dataclass(frozen=True)
class _Job:
    token: Token
    replicas: int
    machine: str  # this one's name, unique in the job
    seeds: list[Address]
    ctl: Ctl
    node: Node


def launch(
    request: Request, command: list[str], programs: Programs, folder: Path, signals: Signals
) -> int:
    """Returns the trainers' exit code. RuntimeError: they have not been started."""
    with signals.interrupting():
        job = _start_node(request, programs, folder)
        if job.seeds:
            _await_meeting(job, request.join_seconds)
        elif request.slurm is not None:
            request.slurm.invite(job.token, job.node.address)
    run_id = os.environ.get("WEIGHTMESH_RUN_ID") or job.token.run_id()
    _announce(request, job, run_id)
    common = {
        **os.environ,
        "WEIGHTMESH_SOCKET": job.node.daemon.socket,
        "WEIGHTMESH_RUN_ID": run_id,
        "WEIGHTMESH_REPLICAS_MIN": str(job.replicas),
    }
    environments = trainer_environments(common, job.machine, request.local, request.ranks)
    trainers = Trainers(command, environments)
    is_closed = not job.seeds and request.replicas is None
    _watch(trainers, job.node, signals, lambda: is_closed and _waits_for_start(job))
    end_children(spared=[job.node.daemon.pid])
    _drain(job.node, signals)
    return trainers.exit_code


def _start_node(request: Request, programs: Programs, folder: Path) -> _Job:
    token, seeds = request.token or Token.draw(), request.members
    if request.slurm is not None and request.slurm.number > 0:
        token, first = request.slurm.await_invitation(request.join_seconds)
        seeds = [first]
    ctl = Ctl(programs.ctl, folder / "tls", token)
    routed, replicas = None, request.replicas or request.local
    if seeds:
        routed, replicas = find_member(seeds, ctl.user_certificate, request.join_seconds)
    machine = re.sub(r"[^A-Za-z0-9_-]", "_", socket.gethostname().partition(".")[0]) or "machine"
    if seeds or request.replicas is not None:
        machine += f"-{secrets.token_hex(3)}"  # containers and clones may have the same name
    options = [f"--tls={ctl.certify('peer', peer_name(machine, replicas))}"]
    options += [f"--seed={seed}" for seed in seeds]
    node = Node(programs.daemon, folder, request, choose_hosts(request, routed), options)
    return _Job(token, replicas, machine, seeds, ctl, node)


def _await_meeting(job: _Job, seconds: int) -> None:
    """A trainer that came before that could found a second run."""
    end = time.monotonic() + seconds
    while len(job.ctl.ask(job.node.inner_address, "topology", "nodes")) < 2:
        job.node.show_warnings()
        job.node.watch()
        if time.monotonic() > end:
            raise RuntimeError(
                f"the token is right, but after {seconds} s this machine's daemon has met no other "
                "one. The job may just have ended; if not, --log-file keeps the daemon's reasons"
            )
        time.sleep(_MEETING_PAUSE_SECONDS)


def _announce(request: Request, job: _Job, run_id: str) -> None:
    if request.slurm is not None and request.slurm.number > 0:
        return
    say(f"run {run_id} starts when it has {job.replicas} replica{'s' * (job.replicas > 1)}")
    if job.node.page is not None:
        say(f"{job.node.page} shows the mesh")
    say(f"to ask the daemon: {job.ctl.line_for_user(job.node.inner_address)} topology")
    if job.seeds:
        say(f"joined; with the same token others can join here, too: --join {job.node.address}")
    elif request.replicas is not None:
        say(_invitation(request, job))


def _invitation(request: Request, job: _Job) -> str:
    """Shows the token only if the user cannot have it from elsewhere."""
    file = str(request.slurm.file) if request.slurm else request.token_file
    join = ["--join", str(job.node.address)]
    if file is not None:
        how, options = "with a copy of the token's file", ["--token-file", file, *join]
    elif request.token is not None:
        how, options = f"with the same {job_token.VARIABLE}", join
    else:
        how, options = "keep the token secret", ["--join", f"{job.token.digits}@{job.node.address}"]
    if request.local > 1:
        options += ["--local", str(request.local)]
    line = shlex.join(["weightmesh", "run", *options, *request.command])
    return f"on each other machine ({how}):\n\n    {line}\n"


def _waits_for_start(job: _Job) -> bool:
    """Whether no run has started, and one waits for all replicas of the job."""
    runs = job.ctl.ask(job.node.inner_address, "runs", "runs")
    wanted = (run.get("founding", {}).get("config", {}).get("replicas_min") for run in runs)
    return job.replicas in wanted and not any(run.get("started") for run in runs)


def _watch(trainers: Trainers, node: Node, signals: Signals, is_stuck: Callable[[], bool]) -> None:
    """Returns when all trainers have ended. If one fails, the others train on."""
    endings = 0
    kill_at = float("inf")
    while trainers.running:
        for number in signals.wait(_WATCH_SECONDS):
            endings += number in ENDING
            trainers.send(number)
            if number in ENDING and endings == _SIGNALS_UNTIL_KILL - 1:
                say("the next such signal kills the trainers")
        if signals.is_orphaned:
            kill_at = min(kill_at, time.monotonic() + GRACE_SECONDS)
        if endings >= _SIGNALS_UNTIL_KILL or time.monotonic() > kill_at:
            trainers.send(signal.SIGKILL)
        trainers.poll()
        node.show_warnings()
        # Slurm's SIGTERM reaches the daemon, too.
        if trainers.running and not (endings and node.daemon.poll() == 0):
            node.watch()
        reap_orphans([node.daemon.pid, *(each.pid for each in trainers.running.values())])
        if 0 < len(trainers.running) < trainers.count and kill_at == float("inf") and is_stuck():
            say("a trainer has ended before the run's start, so the others would wait for ever")
            trainers.send(signal.SIGTERM)
            kill_at = time.monotonic() + GRACE_SECONDS


def _drain(node: Node, signals: Signals) -> None:
    """Tells the other machines that this one leaves. An ending signal cuts that short."""
    node.daemon.drain()
    end = time.monotonic() + _DRAIN_SECONDS_MAX
    while node.daemon.poll() is None and time.monotonic() < end:
        if any(number in ENDING for number in signals.wait(_WATCH_SECONDS)):
            break
    node.daemon.kill()
