"""The first and the last lines of `weightmesh run`: how to join its job, and how the job went.

A *job* is one `weightmesh run` on each machine. The *first* machine opens it, and the others join
with its secret *token*. A *run* is the training of one model within the job. `request` has the
user's options, `member` is this machine, and `joined` has its daemon, `node`.
"""

from __future__ import annotations

import contextlib
import os
import shlex

from .._secrets import without_command_secrets
from . import job_token, ports, slurm
from .addresses import CONTROL_PORT
from .member import Joined, Member
from .messages import say
from .node import Node
from .progress import describe_losses, describe_survivors, summarize
from .request import Request


def announce(request: Request, member: Member, joined: Joined) -> None:
    """Prints the first lines: the run's name, the status page, and how others can join."""
    node, replicas, hosts = joined.node, joined.replicas, joined.hosts
    say(f"run {member.run_id} starts when it has {replicas} replica{'s' if replicas > 1 else ''}")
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
    """The command for the other machines. It has the token only if we have generated that."""
    file = str(member.join_files.kept) if member.join_files else request.token_file
    options = ["--join", str(node.address)]
    if file is not None:
        how = "with a copy of the token's file"
        options = ["--token-file", file, *options]
    elif request.token is not None:
        how = f"with the same {job_token.VARIABLE}"
    else:
        how = "keep the token secret"
        options = ["--join", f"{member.token.digits}@{node.address}"]
    if request.local > 1:
        options += ["--local", str(request.local)]
    if request.ddp:
        options += request.ddp.options()
    if request.ranks:
        options.append("--ranks")
    if request.restarts_max > 0:
        options += ["--max-restarts", str(request.restarts_max)]
    command = without_command_secrets(request.command)
    if command != list(request.command):
        how += "; fill in the ***"
    line = shlex.join(["weightmesh", "run", *options, *command])
    return f"on each other machine ({how}):\n\n    {line}\n"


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
        if request.slurm is None:
            topology = joined.client().query("topology")
            had_rank_0 = bool(request.ddp and request.is_first)
            return describe_survivors(topology, had_rank_0)
    return []
