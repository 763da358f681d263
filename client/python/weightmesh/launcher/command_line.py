"""Defines the command line of the `weightmesh` command, and checks what the user has given.

main.py calls parse() for all subcommands. For `weightmesh run`, make_request() then combines the
options with the environment (Slurm, the token's variable) into a Request, or raises a ValueError
that names the fix.

A *job* is one `weightmesh run` on each machine. The *first* machine opens it with --replicas, and
the others give --join. A *replica* is one copy of the model in training. The *token* is the secret
that all machines of a job share.
"""

from __future__ import annotations

import argparse
import dataclasses
import functools
import os
import re
from typing import Callable, Mapping, Sequence

from ..ddp import plan
from . import job_token, torchrun_flags
from .addresses import CONTROL_PORT, Address, parse_address
from .job_token import Token
from .messages import say
from .slurm import SlurmTask

_REPLICAS_MAX = 4096  # the limit of --replicas
_LOCAL_MAX = 64  # the number of replicas that one daemon accepts by default
# The subcommands that act on a running job, with their help texts: on its training run, and on one
# of its machines.
ON_RUNS = {
    "checkpoint": "Makes all trainers of the job write their checkpoints now.",
    "stop": "Makes all trainers average, save and end, and says from which step they resume.",
}
ON_MACHINES = {
    "evict": "Makes a machine leave the job, and keeps it out until it is admitted.",
    "admit": "Lets an evicted machine join again.",
    "undrain": "Lets a drained machine train again.",
}
_EXAMPLES = """examples:
  weightmesh run --ddp --nnodes 3 --nproc-per-node 8 train.py   a torchrun script, unchanged
  weightmesh run --local 4 train.py               four replicas on this machine
  weightmesh run --replicas 3 train.py            first machine; prints the line for the others
  weightmesh run --join TOKEN@HOST:PORT train.py  every other machine, now or later
  srun --no-kill -K0 --wait=0 weightmesh run train.py       Slurm: one replica for each task

The exit code is that of the first trainer that fails, or 128 + the signal that has ended it.
The launcher's own are 1: it has failed, 2: wrong usage, 126 and 127: the command cannot start,
and 80: the job is over or stopped, or this machine is evicted, so a supervisor should not start
this line again."""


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
    restarts_max: int
    daemon_options: list[str]
    log_file: str | None
    starts_over: bool
    regime: str | None
    ddp: plan.Plan | None = None  # with --ddp: how to start the script's ranks
    socket: str | None = None  # of a daemon that is already running, so none is started


def _number_up_to(most: int, least: int = 1) -> Callable[[str], int]:
    """Returns an argparse type for a whole number from `least` to `most`."""

    def read(text: str) -> int:
        if not re.fullmatch("[0-9]{1,9}", text) or not least <= int(text) <= most:
            raise argparse.ArgumentTypeError(f"give a whole number from {least} to {most}")
        return int(text)

    return read


@functools.lru_cache(None)  # parse() may read the line twice, but the notice must appear once
def _read_replicas(text: str) -> int:
    """The argparse type of --replicas. Of torchrun's form MIN:MAX it takes MAX."""
    counts = list(map(_number_up_to(_REPLICAS_MAX), text.split(":", 1)))
    least, most = counts[0], counts[-1]
    if least > most:
        raise argparse.ArgumentTypeError("in MIN:MAX the smaller number comes first")
    if least < most:
        say(f"--nnodes {text} waits for {most} machines, and goes on with any that are left")
    return most


def _add_run_options(run: argparse.ArgumentParser) -> None:
    add = run.add_argument
    add(
        "--local",
        type=_number_up_to(_LOCAL_MAX),
        default=1,
        metavar="N",
        help="start the command N times on this machine [1]",
    )
    add(
        "--replicas",
        "--nnodes",
        type=_read_replicas,
        metavar="N",
        help="let other machines join; training starts when there are N replicas in all",
    )
    add(
        "--join",
        metavar="[TOKEN@]HOST:PORT",
        help="join the job through any of its machines; commas separate several",
    )
    add("--token-file", metavar="FILE", help=f"holds the token [{job_token.VARIABLE}]")
    add(
        "--address",
        metavar="HOST[:PORT]",
        help="where other machines reach this one, or the name of an interface [by the routes]",
    )
    add(
        "--site",
        metavar="NAME",
        help="the same on all machines that share a slow link to the others [none]",
    )
    add(
        "--port",
        type=_number_up_to(65535, least=0),
        help=f"the daemon's TCP port; 0: any [{CONTROL_PORT}, or any if that is in use]",
    )
    add(
        "--join-seconds",
        type=_number_up_to(10**6),
        default=300,
        metavar="S",
        help="how long to wait for a machine of the job to answer [300]",
    )
    add(
        "--max-restarts",
        "--max_restarts",
        type=_number_up_to(10**6, least=0),
        default=0,
        metavar="N",
        help="start a trainer that fails again, at most N times [0]",
    )
    add(
        "--start-over",
        action="store_true",
        help="begin a new job on all machines, and move their old checkpoints aside",
    )
    add(
        "--regime",
        choices=["pretraining", "fine-tuning"],
        help="what the outer optimizer assumes, on all machines [judged by the initial weights]",
    )
    add(
        "--ranks",
        action="store_true",
        help="set RANK, WORLD_SIZE and the like for this machine's trainers, as torchrun does",
    )
    add(
        "--daemon-option",
        action="append",
        default=[],
        metavar="OPTION",
        help="for weightmeshd, as in --daemon-option=--require-encryption; may be repeated",
    )
    add("--log-file", metavar="FILE", help="keep the daemon's log there")
    plan.add_options(run, _number_up_to)
    torchrun_flags.add_options(run)
    add("-m", "--module", nargs=argparse.REMAINDER, help="a Python module, with arguments")
    add("command", nargs=argparse.REMAINDER, help="a Python script or any program, with arguments")


def _add_steering_options(command: argparse.ArgumentParser, name: str) -> None:
    """Adds the options of `name`, which is a subcommand in ON_RUNS or ON_MACHINES."""
    add = command.add_argument
    if name in ON_MACHINES:
        default = " [this machine]" if name == "undrain" else ""
        add(
            "machine",
            nargs="?" if name == "undrain" else None,
            help="a host name, an address, a node id or a replica's name, as `weightmesh status` "
            f"shows them{default}",
        )
    add("--run", metavar="RUN_ID", help="needed only if there are several runs")
    if name == "stop":
        add(
            "--at-next-save",
            action="store_true",
            help="let a script that resumes from its own checkpoints train on until it has written "
            "the next one; --wait-seconds is then 3600 by default",
        )
    add(
        "--wait-seconds",
        type=_number_up_to(3600),
        metavar="S",
        help="how long to wait for the result; the action goes on afterwards [60]",
    )
    add("--json", action="store_true", help="print the result as JSON")


def _add_check_options(check: argparse.ArgumentParser) -> None:
    add = check.add_argument
    role = check.add_mutually_exclusive_group().add_argument
    role("--serve", action="store_true", help="also try a second machine; prints the line for it")
    role("--join", metavar="[TOKEN@]HOST:PORT", help="be the second machine of a check")
    add(
        "--token-file", metavar="FILE", help=f"holds the token [{job_token.VARIABLE}, or a new one]"
    )
    add("--address", metavar="HOST[:PORT]", help="where the other machine reaches this one")
    add("--port", type=_number_up_to(65535, least=0), help=f"this machine's port [{CONTROL_PORT}]")
    add(
        "--join-seconds",
        type=_number_up_to(3600),
        default=60,
        metavar="S",
        help="how long to wait for the other machine [60]",
    )
    add(
        "--daemon-option",
        action="append",
        default=[],
        metavar="OPTION",
        help="for the daemon that reaches the other machine, as in --daemon-option=--device=eth0",
    )


def make_check_request(options: argparse.Namespace, environment: Mapping[str, str]) -> Request:
    """The Request for `weightmesh check`, whose machines meet like a job with two replicas."""
    if options.address is not None and not (options.serve or options.join):
        raise ValueError("--address is for a check with a second machine: add --serve or --join")
    job = parse(["run", "check"], version="")  # supplies the defaults of `run`
    vars(job).update(vars(options), replicas=2 if options.serve else None)
    return make_request(job, {job_token.VARIABLE: environment.get(job_token.VARIABLE, "")})


def parse(arguments: Sequence[str], version: str) -> argparse.Namespace:
    """Parses any subcommand. argparse exits on wrong usage, --help or --version."""
    parser = argparse.ArgumentParser(prog="weightmesh", allow_abbrev=False)
    parser.add_argument("--version", action="version", version=f"weightmesh {version}")
    actions = parser.add_subparsers(dest="action", required=True)
    about = "Runs a training script with a daemon of its own."
    run = actions.add_parser(
        "run",
        help=about,
        description=about,
        usage="weightmesh run [OPTION]... COMMAND [ARGUMENT]...",
        epilog=_EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    _add_run_options(run)
    about = "Tries this machine's GPUs, NCCL and network paths, and prints a report."
    check = actions.add_parser("check", aliases=["doctor"], help=about, description=about)
    _add_check_options(check)
    about = "Makes a token for a new job, so that all of its machines can start at once."
    token = actions.add_parser("token", help=about, description=about)
    token.add_argument("file", nargs="?", help="a new file that only you can read [print it]")
    about = "Shows the jobs that run on this machine."
    status = actions.add_parser("status", help=about, description=about)
    status.add_argument("--watch", action="store_true", help="show it anew until Ctrl-C")
    for name, about in {**ON_RUNS, **ON_MACHINES}.items():
        _add_steering_options(actions.add_parser(name, help=about, description=about), name)
    options = parser.parse_args(arguments)
    if options.action == "run" and options.ddp:
        # The command may itself be `torchrun --nnodes 2 ...`. Parse again with its flags in front
        # of the user's own, which then win.
        inner = torchrun_flags.of_inner_launcher(_read_command(options), bool(options.join))
        return parser.parse_args(["run", *inner, *arguments[1:]])
    return options


def _read_command(options: argparse.Namespace) -> list[str]:
    """The words of the command to run, without a leading "--". Empty if there is none."""
    if options.module is not None:
        # argparse ends the module's arguments at "--".
        return ["-m", *options.module, *options.command] if options.module else []
    return list(options.command[1:] if options.command[:1] == ["--"] else options.command)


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
    if options.join is not None or options.local > 1 or options.max_restarts:
        raise ValueError("--socket runs one machine once: omit --join, --local and --max-restarts")
    if not (environment.get("WEIGHTMESH_RUN_ID") or task):
        raise ValueError("--socket needs the job's name: set WEIGHTMESH_RUN_ID on all machines")
    return ddp


def make_request(options: argparse.Namespace, environment: Mapping[str, str]) -> Request:
    """Checks the options of `weightmesh run`. A ValueError says what is wrong, and the fix."""
    command = _read_command(options)
    if not command:
        raise ValueError("the command is missing, as in: weightmesh run --local 4 train.py")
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
            "--join needs the job's token: write TOKEN@HOST:PORT as the first machine has printed "
            f"it, or give --token-file, or set {job_token.VARIABLE}"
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
        restarts_max=options.max_restarts,
        daemon_options=site_options + options.daemon_option,
        log_file=options.log_file,
        starts_over=options.start_over,
        regime=options.regime,
        ddp=_read_ddp(options, environment),
        socket=options.socket,
    )
