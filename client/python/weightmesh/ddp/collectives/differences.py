"""Warns when a machine runs another script, other arguments or another PyTorch than the first.

Under `weightmesh run --ddp` the user starts each machine by hand, and one with a wrong learning
rate would silently harm the common model. So init_process_group calls `compare_machines`. Rank 0
sends a Summary of its invocation, and each machine compares it with its own.

Arguments may hold secrets. So only short salted hashes travel, and only names are printed.

`agent` is this rank's connection to the process that replaces torchrun on its machine. It knows the
rank's place in the job, and reaches the other machines.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import re
import socket
import sys
from pathlib import Path
from typing import NamedTuple
from collections.abc import Sequence

import torch

from ..._base import once
from .agent_client import AgentClient
from .collectives import Collectives

# A machine that joins later gets the Summary from a small recording, so the hashes must be few.
_ARGUMENTS_MAX = 512
_NAMED_MAX = 8  # the most options that one warning names
# These match a name and a value: --name, --name=value or -n, and name=value as for Hydra.
_OPTION = re.compile(r"(--[a-z][a-z0-9_.-]{0,47}|-[a-zA-Z])(?:=(.*))?", re.DOTALL)
_OVERRIDE = re.compile(r"(\+{0,2}[a-z][a-z0-9_.]{0,47})=([^=].*)", re.DOTALL)
_OF_ONE_MACHINE = re.compile(r"--((node|machine|local)[-_])?rank")  # these must differ


class Summary(NamedTuple):
    """What one machine sends about its invocation."""

    script: str  # a hash
    pytorch: str
    arguments: list[str]  # a hash of each name with its values


def group_arguments(words: Sequence[str]) -> dict[str, list[str]]:
    """Returns the values of each option, by a name that may be printed.

    The order of options does not matter. Those that differ by design, such as --node-rank, are left
    out.
    """
    groups: dict[str, list[str]] = {}
    option = ""  # the last one so far
    positions = 0  # the arguments before the first option
    for word in words:
        is_value = bool(option) and not groups[option]  # the last option still lacks its value
        if found := _OPTION.fullmatch(word) or (not is_value and _OVERRIDE.fullmatch(word)):
            option, value = found[1], found[2]
            groups.setdefault(option, []).extend([value] if value else [])
        elif option:
            groups[option].append(word)
        else:
            positions += 1
            groups[f"argument {positions}"] = [word]
    names = sorted(name for name in groups if not _OF_ONE_MACHINE.fullmatch(name))
    return {name: groups[name] for name in names[:_ARGUMENTS_MAX]}


class Invocation:
    """How this machine's script was started. `salt` must be equal on all machines."""

    def __init__(self, argv: Sequence[str], pytorch: str, salt: int) -> None:
        def digest(value: object) -> str:
            return hashlib.sha256(ascii((salt, value)).encode()).hexdigest()[:6]

        lines = []
        with contextlib.suppress(OSError, IndexError):
            lines = Path(argv[0]).read_bytes().splitlines()
        # The first line of an installed command has the path of its environment.
        script = digest([each for each in lines if not each.startswith(b"#!")])
        # The name of each option, by the hash of that name and its values.
        self._names = {digest(item): item[0] for item in group_arguments(argv[1:]).items()}
        self.summary = Summary(script, pytorch.partition("+")[0], list(self._names))

    def differences_from(self, first: Summary) -> list[str]:
        """Describes each difference from the first machine, without any value."""
        own = self.summary
        found = ["the text of the script"] if own.script != first.script else []
        found += [x for key, x in self._names.items() if key not in first.arguments][:_NAMED_MAX]
        if len(own.arguments) < len(first.arguments):
            found.append("arguments that it lacks")
        if own.pytorch != first.pytorch:
            found.append(f"PyTorch ({own.pytorch} instead of {first.pytorch})")
        return found


def compare_machines(agent: AgentClient, collectives: Collectives) -> dict[int, str]:
    """Prints the differences, and returns the host names by node rank. All ranks call it.

    The warning appears on the first machine and on the one that differs. A machine that joins a
    running job warns only on its own output.
    """
    own, host = Invocation(sys.argv, torch.__version__, agent.generation), socket.gethostname()
    data = json.dumps([host, *own.summary]).encode()
    first_host, *first = json.loads(bytes(collectives.broadcast("the start", lambda: data, 0)))
    found = own.differences_from(Summary(*first))
    machines = collectives.gather_from_nodes("init_process_group", (host, found))
    for node_rank, (name, differences) in machines.items():
        if differences and agent.local_rank == 0 and agent.node_rank in (0, node_rank):
            once.say_exactly(
                f"{name} (node rank {node_rank}) differs from {first_host} (node rank 0) in "
                f"{', '.join(differences)}. If that changes what it learns, it harms the model of "
                "all machines: then stop the job, and start all in the same way"
            )
    return {node_rank: name for node_rank, (name, _) in machines.items()}
