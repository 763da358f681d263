"""The first and the last lines of `weightmesh run`: how to join its job, and how the job went.

A *job* is one `weightmesh run` on each machine. The *first* machine opens it, and the others join
with its secret *token*. A *run* is the training of one model within the job. `request` has the
user's options, `member` is this machine, and `joined` has its daemon, `node`.
"""

from __future__ import annotations

import contextlib
import os

from .._base.messages import say
from . import invitation, join_command
from .arguments.request import Request
from .host import slurm
from .host.addresses import CONTROL_PORT
from .member import Joined, Member
from .node import ports
from .node.node import Node
from .trainers.progress import describe_losses, describe_survivors, summarize


def announce(request: Request, member: Member, joined: Joined) -> None:
    """Prints the first lines: the run's name, the status page, and how others can join."""
    node, replicas, hosts = joined.node, joined.replicas, joined.hosts
    least = request.ddp.nnodes_min if request.ddp else 0
    needed = f"{least} to {replicas}" if 0 < least < replicas else replicas
    say(f"run {member.run_id} starts when it has {needed} replica{'s' if replicas > 1 else ''}")
    if node.page is not None:
        say(f"{node.page} shows the mesh live; in a terminal, use `weightmesh status`")
    say(f"to ask the daemon: {joined.client().line_for_user()} topology")
    if not request.is_open:
        if request.task is None and (unused := slurm.describe_unused_nodes(os.environ)):
            say(unused)
        return
    port = node.inner_address.port
    is_port_taken = request.port is None and port != CONTROL_PORT
    if request.is_first and is_port_taken and not request.task:
        say(f"port {CONTROL_PORT} is in use, so this job uses port {port}: include it in --join")
    # Advice if other machines may be unable to reach this address.
    if reach := ports.describe_reach(request, hosts):
        say(reach)
    if request.is_first:
        say(join_line(request, member, node))
    else:
        say(f"joined; others with the token can also join here: --join {node.address}")


def join_line(request: Request, member: Member, node: Node) -> str:
    """The message with the command for the other machines."""
    if member.join_files:
        handover = invitation.of_known_token(str(member.join_files.kept))
    elif request.token is not None:
        handover = invitation.of_known_token(request.token_file)
    else:
        handover = invitation.of_new_token(member.token, member.folder)
    return join_command.describe(request, node.address, member.token, handover, os.environ)


def describe_training(joined: Joined) -> list[str]:
    """The summary of the longest training run. A job has one for each model, or FSDP2 shard."""
    client = joined.client()
    run = max(client.progress().values(), key=lambda each: each["seconds"], default=None)
    try:
        return [*summarize(run), *describe_losses(run, client.query("topology"))] if run else []
    except (RuntimeError, OSError):  # the daemon has ended meanwhile
        return []


def describe_other_machines(request: Request, joined: Joined) -> list[str]:
    """Warns after Ctrl-C that the other machines keep training, and may cost money."""
    with contextlib.suppress(RuntimeError, OSError):
        ddp = request.ddp
        # Any other job ends, or waits ten minutes for this machine.
        trains_on = not ddp or ddp.keeps_going or 0 < ddp.nnodes_min < joined.replicas
        if request.slurm is None and trains_on:
            topology = joined.client().query("topology")
            had_rank_0 = bool(ddp and ddp.keeps_going and request.is_first)
            return describe_survivors(topology, had_rank_0)
    return []
