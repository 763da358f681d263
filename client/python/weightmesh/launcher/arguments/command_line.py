"""Defines the subcommands and options of the `weightmesh` command, for argparse.

parse() checks each option by itself. request.py then checks how those of `run` fit together.

A *job* is one `weightmesh run` on each machine. The *first* machine opens it with --replicas, and
the others give --join. A *replica* is one copy of the model in training. The *token* is the secret
that all machines of a job share. A machine is *drained* after `weightmeshctl drain`, as before a
reboot: its replicas have left the training, and its daemon accepts no new ones.
"""

from __future__ import annotations

import argparse
import os
import re
from typing import Callable, NoReturn
from collections.abc import Sequence

from ..._base.secrets import without_tokens
from ..host.addresses import CONTROL_PORT
from . import ddp_plan as plan
from . import inner_flags, job_token, torchrun_flags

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
  WEIGHTMESH_TOKEN=... weightmesh run --join HOST train.py  every other machine, now or later
  srun --no-kill -K0 --wait=0 weightmesh run train.py       Slurm: one replica for each task

The exit code is that of the first trainer that fails, or 128 + the signal that has ended it.
The launcher's own are 1: it has failed, 2: wrong usage, 126 and 127: the command cannot start,
and 80: the job is over or stopped, or this machine is evicted, so a supervisor should not start
this line again."""


class _Parser(argparse.ArgumentParser):
    """Hides tokens in usage errors, which quote arguments. Subcommands get this class, too."""

    def error(self, message: str) -> NoReturn:
        super().error(without_tokens(message))


def _number_up_to(most: int, least: int = 1) -> Callable[[str], int]:
    """Returns an argparse type for a whole number from `least` to `most`."""

    def read(text: str) -> int:
        if not re.fullmatch("[0-9]{1,9}", text) or not least <= int(text) <= most:
            raise argparse.ArgumentTypeError(f"give a whole number from {least} to {most}")
        return int(text)

    return read


class _ReadReplicas(argparse.Action):
    """Reads --replicas, also in torchrun's form MIN:MAX. It sets `replicas_least`, too."""

    def __call__(
        self, parser: object, options: argparse.Namespace, text: object, flag: object = None
    ) -> None:
        try:
            counts = list(map(_number_up_to(_REPLICAS_MAX), str(text).split(":", 1)))
        except argparse.ArgumentTypeError as error:
            raise argparse.ArgumentError(self, str(error)) from None
        options.replicas_least, options.replicas = counts[0], counts[-1]
        if options.replicas_least > options.replicas:
            raise argparse.ArgumentError(self, "in MIN:MAX the smaller number comes first")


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
        action=_ReadReplicas,
        metavar="N",
        help="let other machines join; training starts when there are N replicas in all. With "
        "MIN:MAX, a --ddp job restarts on however many there are",
    )
    run.set_defaults(replicas_least=0)
    add(
        "--join",
        metavar="HOST[:PORT]",
        help="join the job through any of its machines; commas separate several. TOKEN@HOST also "
        "gives the token, but other users can see it in ps",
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
        "--trusted-fabric",
        action="store_true",
        help="use RDMA, which is not encrypted: you trust everybody on its network",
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
        help="for weightmeshd, as in --daemon-option=--http-group=prometheus; may be repeated",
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
    role("--join", metavar="HOST[:PORT]", help="be the second machine of a check")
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


def parse(arguments: Sequence[str], version: str) -> argparse.Namespace:
    """Parses any subcommand. argparse exits on wrong usage, --help or --version."""
    parser = _Parser(prog="weightmesh", allow_abbrev=False)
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
        # of the user's own, which then win. torchrun's variables count least.
        inner = inner_flags.find(
            read_command(options), bool(options.join), has_master_addr=bool(options.master_addr)
        )
        variables, program = torchrun_flags.read_variables(os.environ), run.prog
        for variable, word in variables.items():
            run.prog = f"{program}, in the variable {variable}"  # for the error of a wrong value
            run.parse_args([word])
        run.prog = program
        options = parser.parse_args(["run", *variables.values(), *inner, *arguments[1:]])
        options.variables = tuple(variables)
    return options


def read_command(options: argparse.Namespace) -> list[str]:
    """The words of the command to run, without a leading "--". Empty if there is none."""
    if options.module is not None:
        # argparse ends the module's arguments at "--".
        return ["-m", *options.module, *options.command] if options.module else []
    return list(options.command[1:] if options.command[:1] == ["--"] else options.command)
