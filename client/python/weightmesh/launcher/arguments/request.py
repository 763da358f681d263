"""Request: the checked settings of one `weightmesh run`.

make_request() combines the parsed options with the environment (Slurm, the token's variable), or
raises a ValueError that names the fix.

A *job* is one `weightmesh run` on each machine. The *first* machine opens it with --replicas, and
the others give --join. A *replica* is one copy of the model in training. The *token* is the secret
that all machines of a job share.
"""

from __future__ import annotations

import argparse
import dataclasses
import os
import re
from collections.abc import Mapping

from ..._base.messages import say
from ..host.addresses import CONTROL_PORT, Address, parse_address
from ..host.slurm import SlurmTask
from . import ddp_plan as plan
from . import job_token, torchrun_flags
from .command_line import parse, read_command
from .job_token import Token


@dataclasses.dataclass
class Request:
    """What `weightmesh run` is to do. Fields without a comment are the option of that name."""

    command: list[str]  # the user's script or program, with its arguments
    local: int
    replicas: int | None  # None if this machine joins, or trains alone
    members: list[Address]  # the machines named in --join
    token: Token | None  # None if the user has given none
    token_file: str | None
    shows_token: bool  # the token is on the command line, where other users can read it
    task: SlurmTask | None  # set if this process is one of several tasks of an srun
    slurm: SlurmTask | None  # `task`, if the tasks find each other by themselves, without --join
    is_open: bool  # other machines take part
    address: Address | None  # port 0: the one on which the daemon listens
    port: int | None
    join_seconds: int
    ranks: bool
    trusted_fabric: bool
    restarts_max: int
    daemon_options: list[str]
    log_file: str | None
    starts_over: bool
    regime: str | None
    ddp: plan.Plan | None = None  # with --ddp: how to start the script's ranks
    socket: str | None = None  # of a daemon that is already running, so none is started

    @property
    def is_later_task(self) -> bool:
        """Whether this is a Slurm task that joins task 0. It leaves all advice to that task."""
        return self.slurm is not None and self.slurm.number != 0

    @property
    def is_first(self) -> bool:
        """Whether this machine opens the job, instead of joining it."""
        return not self.members and not self.is_later_task

    @property
    def needs_new_token(self) -> bool:
        """Whether the launcher makes a token, which the user must copy to the other machines."""
        return self.is_first and self.is_open and not (self.token or self.slurm)


def make_request(options: argparse.Namespace, environment: Mapping[str, str]) -> Request:
    """Checks the options of `weightmesh run`. A ValueError says what is wrong, and the fix."""
    command = read_command(options)
    if not command:
        raise ValueError("the command is missing, as in: weightmesh run --local 4 train.py")
    # The script would show that token in its command line, and probably in an error.
    if re.search(r"(?i)\0--join[=\0][0-9a-f]{64}@", "\0".join(command)):
        raise ValueError("--join is an option of the launcher: put it before the command")
    task = SlurmTask.find(environment)
    has_join = options.join is not None  # the user has typed --join
    # Under --ddp all machines may have --nnodes, as they do with torchrun.
    if has_join and options.replicas is not None and not options.ddp:
        raise ValueError("--replicas is for the first machine, and --join for the others: omit one")
    torchrun_flags.translate(options, has_scheduler=task is not None)
    joins = options.join is not None  # translate() may also have derived it from --master-addr
    in_join, _, hosts = job_token.unquoted(options.join or "").rpartition("@")
    members = [_address("--join", each, CONTROL_PORT) for each in hosts.split(",")] if joins else []
    token = _find_token(in_join, options.token_file, environment)
    if joins and token is None and not has_join:
        raise ValueError(
            "all machines need the job's token. Make one with `weightmesh token`, and give it to "
            f"each in {job_token.VARIABLE} or with --token-file"
        )
    if joins and token is None:
        raise ValueError(
            f"--join needs the job's token: set {job_token.VARIABLE} or give --token-file, as in "
            "the line that the first machine has printed"
        )
    if joins and options.start_over:
        raise ValueError("--start-over is for the first machine, and holds for all: omit it here")
    if options.replicas is not None and options.replicas < options.local:
        raise ValueError(
            f"--replicas {options.replicas} is less than --local {options.local}: it counts the "
            "replicas of all machines"
        )
    # Slurm's tasks find each other by themselves, unless an address says where to join.
    slurm = None if joins else task
    slurm_replicas = None if slurm is None else slurm.count * options.local
    is_open = joins or slurm is not None or options.replicas is not None
    if options.address is not None and not is_open:
        raise ValueError("--address is for a job that other machines join: add --replicas N")
    if not options.ddp and 0 < options.replicas_least < options.replicas:
        say(f"the job waits for {options.replicas} replicas, and goes on with any that are left")
    site_options = [f"--site={options.site}"] if options.site else []
    return Request(
        command=command,
        local=options.local,
        replicas=None if joins else options.replicas or slurm_replicas,
        members=members,
        token=token,
        token_file=options.token_file and os.path.abspath(options.token_file),
        shows_token=bool(in_join),
        task=task,
        slurm=slurm,
        is_open=is_open,
        address=None if options.address is None else _address("--address", options.address, 0),
        port=options.port,
        join_seconds=options.join_seconds,
        ranks=options.ranks,
        trusted_fabric=options.trusted_fabric,
        restarts_max=options.max_restarts,
        daemon_options=site_options + options.daemon_option,
        log_file=options.log_file,
        starts_over=options.start_over,
        regime=options.regime,
        ddp=_read_ddp(options, environment),
        socket=options.socket,
    )


def make_check_request(options: argparse.Namespace, environment: Mapping[str, str]) -> Request:
    """The Request for `weightmesh check`, whose machines meet like a job with two replicas."""
    if options.address is not None and not (options.serve or options.join):
        raise ValueError("--address is for a check with a second machine: add --serve or --join")
    job = parse(["run", "check"], version="")  # supplies the defaults of `run`
    vars(job).update(vars(options), replicas=2 if options.serve else None)
    return make_request(job, {job_token.VARIABLE: environment.get(job_token.VARIABLE, "")})


def _address(option: str, text: str, default_port: int) -> Address:
    try:
        return parse_address(text, default_port)
    except ValueError as error:
        raise ValueError(f"{option} has a wrong address: {error}") from None


def _find_token(in_join: str, file: str | None, environment: Mapping[str, str]) -> Token | None:
    """The token from --join, else from --token-file, else from the environment."""
    if in_join and file is not None:
        raise ValueError("--join has a token, and --token-file names one: give only one of them")
    if in_join:
        return Token(in_join, "--join")
    if file is not None:
        return Token.read(file)
    text = environment.get(job_token.VARIABLE)
    return Token(text, job_token.VARIABLE) if text else None


def _read_ddp(options: argparse.Namespace, environment: Mapping[str, str]) -> plan.Plan | None:
    """The plan for --ddp, with this machine's node rank if that is known. None without --ddp.

    A machine with --join may leave its node rank open. With --socket it must be known.
    """
    ddp = plan.read_plan(options)
    if ddp is None:
        return None
    # Each Slurm task runs --local nodes, so its first node rank follows from its number.
    task = SlurmTask.find(environment)
    node_rank = task.number * options.local if task else 0
    if options.socket is None:  # the launcher starts a daemon of its own
        if options.join is None and ddp.node_rank not in (None, node_rank):
            raise ValueError(
                f"this launch has node rank {node_rank}: other machines need --join, "
                "--master-addr or --rdzv-endpoint"
            )
        return ddp if options.join is not None else ddp._replace(node_rank=node_rank)
    # The daemon is already running, as on Kubernetes, which numbers the pods of an indexed Job.
    index = environment.get("JOB_COMPLETION_INDEX", str(node_rank) if task else "")
    if ddp.node_rank is None and index.isdecimal():
        ddp = ddp._replace(node_rank=int(index))
    if ddp.node_rank is None or not (options.replicas or task):
        raise ValueError("--socket needs --nnodes, and --node-rank or an indexed Job of Kubernetes")
    if options.join is not None or options.local > 1:
        raise ValueError("--socket runs one machine beside its daemon: omit --join and --local")
    if not (environment.get("WEIGHTMESH_RUN_ID") or task):
        raise ValueError("--socket needs the job's name: set WEIGHTMESH_RUN_ID on all machines")
    return ddp
