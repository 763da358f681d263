"""The environment variables of a rank under `weightmesh run --ddp`.

The script gets the variables that torchrun would set. A few more install our hooks in PyTorch, and
lead them to the *agent*, the process that replaces torchrun on this machine.
"""

from __future__ import annotations

from typing import NamedTuple
from collections.abc import Mapping

from ..._base import names, once
from ...launcher.host.addresses import LOOPBACK
from ...launcher.host.environments import rank_variables
from .hub import FOLDER_VARIABLE, NodeInfo


class AgentInfo(NamedTuple):
    """What all local ranks are told about their agent."""

    name: str  # of the machine
    folder: str  # the temporary folder that the agent shares with its ranks
    master_port: int
    restart_count: int


def rank_environment(
    local_rank: int, node: NodeInfo, agent: AgentInfo, given: Mapping[str, str]
) -> dict[str, str]:
    """The user's variables in `given` override the defaults, but not the variables of the job."""
    rank, size, nnodes = node.ranks[local_rank], node.layout.world_size, node.layout.nnodes
    digits = len(str(nnodes - 1))
    of_job = {
        **dict.fromkeys(["RANK", "ROLE_RANK"], rank),
        **dict.fromkeys(["WORLD_SIZE", "ROLE_WORLD_SIZE"], size),
        "LOCAL_RANK": local_rank,
        "LOCAL_WORLD_SIZE": len(node.ranks),
        "GROUP_RANK": node.node_rank,
        "GROUP_WORLD_SIZE": nnodes,
        "ROLE_NAME": "default",
        "MASTER_ADDR": LOOPBACK,
        "MASTER_PORT": agent.master_port,
        "TORCHELASTIC_RUN_ID": names.run_id(),
        "TORCHELASTIC_RESTART_COUNT": agent.restart_count,
        "TORCHELASTIC_USE_AGENT_STORE": True,
        **rank_variables(given),
        # If replicas begin with different weights, all take those of the first by name. With
        # this prefix that is node rank 0, as under DDP.
        "WEIGHTMESH_REPLICA_PREFIX": f"{node.node_rank:0{digits}}-{agent.name}",
        FOLDER_VARIABLE: agent.folder,
    }
    defaults: dict[str, object] = {"PYTHONUNBUFFERED": 1, "TORCHELASTIC_MAX_RESTARTS": 0}
    if len(node.ranks) > 1:
        # With that folder, a message that all local ranks would print appears only once.
        defaults.update({"OMP_NUM_THREADS": 1, once.VARIABLE: agent.folder})
    return {name: str(value) for name, value in {**defaults, **given, **of_job}.items()}
