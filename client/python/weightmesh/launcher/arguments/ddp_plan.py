"""The command-line options of `weightmesh run --ddp`, which runs a torchrun script unchanged.

The launcher adds them to its parser with `add_options`, and checks them with `read_plan`. The
resulting Plan goes, as JSON, to the *agent*: the process that replaces torchrun on this machine and
starts the script's ranks. This module must not import PyTorch, which the launcher does without.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import re
import shlex
import sys
from pathlib import Path
from typing import Callable, NamedTuple
from collections.abc import Sequence

MACHINES_MAX = 1024  # the daemons' limit
_RANKS_MAX = 256  # on one machine
_BY_DEVICES = "auto", "gpu", "cpu"  # torchrun's words for one rank on each device
# A script that contains one of these was probably written for torchrun.
_DDP_WORDS = re.compile(rb"DistributedDataParallel|init_process_group|Accelerator\(|Trainer\(")
_OTHER_FLAGS = "torchrun's other flags work too, such as --master-addr and --rdzv-endpoint."
_OPTIONS = (
    *("nproc_per_node", "node_rank", "steps", "resume_arguments"),
    *("keep_going", "exact_collectives", "socket"),
)
FLAG_ADVICE = "A torchrun script runs unchanged with `weightmesh run --ddp`"


class Plan(NamedTuple):
    """The user's options for --ddp."""

    nproc_per_node: str  # a number, one of _BY_DEVICES, or empty for the first machine's
    node_rank: int | None  # None takes any free one
    steps: int  # of the run; 0: unknown
    is_exact: bool  # no collective is estimated
    keeps_going: bool = False  # the others train on without a lost machine
    nnodes_min: int = 0  # the MIN of --nnodes; 0: as on the other machines
    restarts: bool = False  # the job restarts when a machine comes or goes
    resume_arguments: str = ""  # added to the command when it has a checkpoint to resume from

    def agent(self, command: Sequence[str]) -> list[str]:
        """Returns the command line of the agent that runs `command`."""
        return [sys.executable, "-m", "weightmesh.ddp", json.dumps(self), *command]

    def options(self) -> list[str]:
        """Returns the options for the line that the launcher prints for the other machines."""
        words = ["--ddp"]
        if self.nproc_per_node:
            words += ["--nproc-per-node", self.nproc_per_node]
        if self.steps:
            words += ["--steps", str(self.steps)]
        if self.is_exact:
            words.append("--exact-collectives")
        if self.keeps_going:
            words.append("--keep-going")
        if self.resume_arguments:
            words.append(f"--resume-arguments={self.resume_arguments}")
        return words


def add_options(
    run: argparse.ArgumentParser, number_up_to: Callable[[int, int], Callable[[str], int]]
) -> None:
    """Adds the options. number_up_to(most, least) makes the parser of a number in that range."""
    add = run.add_argument_group("torchrun scripts", _OTHER_FLAGS).add_argument
    add("--ddp", action="store_true", help="run a DistributedDataParallel script unchanged")
    add(
        "--nproc-per-node",
        "--nproc_per_node",
        type=lambda text: text if text in _BY_DEVICES else str(number_up_to(_RANKS_MAX, 1)(text)),
        metavar="N",
        help="ranks on this machine, or gpu for one on each GPU [1, or as on the first machine]",
    )
    add(
        "--node-rank",
        "--node_rank",
        type=number_up_to(MACHINES_MAX - 1, 0),
        metavar="K",
        help="this machine's number [0 on the first machine, Slurm's task, or any free one]",
    )
    add(
        "--steps",
        type=number_up_to(10**9 - 1, 1),
        metavar="N",
        help="the run's length, so that a short run syncs often enough [from the framework]",
    )
    add(
        "--resume-arguments",
        metavar="TEXT",
        help="add these to the command when it has a checkpoint to resume from; write it with =",
    )
    add(
        "--keep-going",
        action="store_true",
        help="train on without a lost machine; nobody reads its data, and results are estimates",
    )
    add(
        "--exact-collectives",
        action="store_true",
        help="never estimate a collective: gather all metrics, and fail even with --keep-going",
    )
    add(
        "--socket",
        metavar="PATH",
        help="use the daemon that runs there, as under Kubernetes; needs WEIGHTMESH_RUN_ID",
    )


def read_plan(options: argparse.Namespace) -> Plan | None:
    """Returns None without --ddp. Raises ValueError if an option needs --ddp or contradicts it."""
    if not options.ddp:
        for name in _OPTIONS:
            if (value := getattr(options, name)) is not None and value is not False:
                raise ValueError(f"--{name.replace('_', '-')} is for a torchrun script: add --ddp")
        return None
    if options.ranks:
        raise ValueError("--ddp sets the ranks itself: give --nproc-per-node in place of --ranks")
    if options.start_over:
        raise ValueError("under --ddp the script decides whether it resumes: omit --start-over")
    if (options.replicas or 0) > MACHINES_MAX:
        raise ValueError(f"--ddp takes at most {MACHINES_MAX} machines: lower --nnodes")
    try:
        shlex.split(options.resume_arguments or "")
    except ValueError as error:
        raise ValueError(f"--resume-arguments is no list of shell words: {error}") from None
    return Plan(
        options.nproc_per_node or "",
        options.node_rank,
        options.steps or 0,
        options.exact_collectives,
        options.keep_going,
        options.replicas_least,
        options.max_restarts > 0,
        options.resume_arguments or "",
    )


def looks_like_ddp(command: Sequence[str]) -> bool:
    """Guesses whether a script was written for torchrun and does not use weightmesh itself.

    The launcher then suggests --ddp. It is only a guess, because another file may make the Mesh.
    """
    for word in command:
        with contextlib.suppress(OSError):
            if word.endswith(".py"):
                text = Path(word).read_bytes()
                return bool(_DDP_WORDS.search(text)) and b"mesh" not in text.lower()
    return False
