"""Serializes what a late machine needs to join a job that transformers or Lightning is training.

It gets the *run info* together with its node rank, before its script starts: the run's settings,
and the results of the collectives that the others have made during their setup. It gets the
*position* of the others' loop when it is ready to train. The Mesh brings the weights and the
optimizers' state.
"""

from __future__ import annotations

import base64
import json
from typing import Callable, Mapping, TypeVar

from .._state.encoding import NeedsTransfer, decode, encode
from .._state.objects import CodeRestorer, Split
from .agent_client import AgentClient
from .collectives import Recording
from .errors import refuse, refuse_other_release
from .loops import Loop, Position
from .matching import FORMAT
from .replica import RunConfig
from .save_record import StartInfo

_From = TypeVar("_From")
_To = TypeVar("_To")
# What one all-gather of the daemons takes from a machine, and from all machines.
_NODE_BYTES_MAX, _WORLD_BYTES_MAX = 16 << 20, 256 << 20


def _convert(
    recording: Mapping[int, list[dict[int, _From]]], convert: Callable[[_From], _To]
) -> dict[int, list[dict[int, _To]]]:
    """Applies `convert` to each recorded value, and restores the keys, which JSON turns into
    strings."""
    return {
        int(name): [{int(rank): convert(x) for rank, x in each.items()} for each in results]
        for name, results in recording.items()
    }


def write_run_info(config: RunConfig, recording: Recording, start: StartInfo) -> bytes:
    """Returns a JSON list.

    Its last entry is for the late machine's agent, and the rest for its ranks.
    """
    as_text = _convert(recording, lambda value: base64.b64encode(value).decode())
    return json.dumps([FORMAT, config, as_text, {"job": start.job, "start": start.start}]).encode()


def read_run_info(data: bytes) -> tuple[RunConfig, Recording]:
    version, *parts = json.loads(data)
    if version != FORMAT:
        refuse_other_release()
    return RunConfig(*parts[0]), _convert(parts[1], base64.b64decode)


def write_position(agent: AgentClient, loop: Loop) -> bytes:
    """Returns the loop's position as JSON.

    If the position cannot be sent, it returns the reason instead. That ends only the late machine.
    """
    try:
        split = Split(loop.position())
        position = encode([split.data, split.notes], "the Trainer's state")
        text = json.dumps([agent.collective_count, agent.run_count, position])
        if len(text) > min(_NODE_BYTES_MAX, _WORLD_BYTES_MAX // agent.nnodes):
            raise NeedsTransfer
    except (NeedsTransfer, TypeError) as error:
        text = json.dumps(str(error) or "the state of the Trainer and its callbacks is too large")
    return text.encode()


def read_position(data: bytes, agent: AgentClient, loop: Loop) -> Position:
    """Returns the position, and makes `agent` count collectives and runs like the other
    machines."""
    if isinstance(found := json.loads(data), str):
        refuse(f"it cannot come back, because {found}", "Resume with all machines")
    agent.collective_count, agent.run_count, position = found
    return CodeRestorer(loop.position()).join(*decode(position))
