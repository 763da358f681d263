"""Serializes what a *late* machine needs to join a job that transformers or Lightning is training.

Under `weightmesh run --ddp` a machine may start or return while the others train. The Mesh brings
it the weights and the optimizers' state. Two more messages, both JSON, bring the rest:

- The *run info* comes with the node rank, before the script starts. It has the run's settings, and
  the recorded results of the collectives that the others have made during their setup.
- The *position* comes when the machine is ready to train. It is the state of the others' Trainer,
  such as its step, its scheduler and its callbacks.

`agent` is this rank's connection to the process that replaces torchrun on its machine. It knows the
rank's place in the job, and reaches the other machines.
"""

from __future__ import annotations

import base64
import json
from typing import Any, Callable, TypeVar
from collections.abc import Mapping

from ..._values.encoding import NeedsTransfer, decode, encode
from ..._values.objects import CodeRestorer, Split
from ..averaging.replica import RunConfig
from ..base.errors import refuse
from ..collectives.agent_client import AgentClient
from ..collectives.collectives import Recording
from ..files.save_record import StartInfo
from ..script.loops import Loop, Position
from .dealing import Dealing

_From = TypeVar("_From")
_To = TypeVar("_To")
# The most that one all-gather of the daemons takes from one machine, and from all together.
_NODE_BYTES_MAX, _WORLD_BYTES_MAX = 16 << 20, 256 << 20


def _convert(
    recording: Mapping[int, list[dict[int, _From]]], convert: Callable[[_From], _To]
) -> dict[int, list[dict[int, _To]]]:
    """Applies `convert` to each recorded value. Keys become integers again after JSON.

    A recording maps the hash of a call to a list of its results, each of them by rank.
    """
    return {
        int(name): [{int(rank): convert(x) for rank, x in each.items()} for each in results]
        for name, results in recording.items()
    }


def write_run_info(
    config: RunConfig, recording: Recording, start: StartInfo, agent: AgentClient
) -> bytes:
    """Returns the run info as a JSON list.

    The late machine's agent, which starts its ranks, reads the last entry. The ranks read the rest.
    """
    as_text = _convert(recording, lambda value: base64.b64encode(value).decode())
    options = {"keeps_going": agent.plan.keeps_going, "restarts": agent.plan.restarts}
    for_agent = {"job": start.job, "start": start.start, "sizes": agent.layout.sizes, **options}
    return json.dumps([config, as_text, for_agent]).encode()


def read_run_info(data: bytes) -> tuple[RunConfig, Recording]:
    """The inverse of write_run_info."""
    config, recording_as_text, _for_agent = json.loads(data)
    return RunConfig(*config), _convert(recording_as_text, base64.b64decode)


def write_position(agent: AgentClient, loop: Loop, dealing: Dealing) -> bytes:
    """Returns the loop's position as JSON.

    If the position cannot be sent, it returns the reason instead. That ends only the late machine.
    """
    try:
        # Functions and classes cannot be sent. Split takes them out, and notes where they were.
        split = Split(loop.position())
        position = encode([split.data, split.notes], "the Trainer's state")
        text = json.dumps([agent.collective_count, agent.run_count, dealing.snapshot(), position])
        if len(text) > min(_NODE_BYTES_MAX, _WORLD_BYTES_MAX // agent.nnodes):
            raise NeedsTransfer
    except (NeedsTransfer, TypeError) as error:
        text = json.dumps(str(error) or "the state of the Trainer and its callbacks is too large")
    return text.encode()


def read_position(data: bytes, agent: AgentClient, loop: Loop) -> tuple[Position, Any]:
    """Returns the position and the deal, and makes `agent` count like the others."""
    if isinstance(found := json.loads(data), str):
        refuse(f"it cannot come back, because {found}", "Resume with all machines")
    agent.collective_count, agent.run_count, deal, position = found
    # The missing functions and classes are taken from this machine's own Trainer.
    return CodeRestorer(loop.position()).join(*decode(position)), deal
