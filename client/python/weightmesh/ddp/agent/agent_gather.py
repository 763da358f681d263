"""AgentGather: all-gathers among the machines of a `weightmesh run --ddp` job, before ranks run.

An *agent* replaces torchrun on each machine. The agents use this to agree on the script's last
checkpoint. The values travel through the machines' daemons, as the script's collectives do later.
"""

from __future__ import annotations

import json
from typing import Any

from ..base.daemon_client import DaemonClient, Op, Reader, Request, pack_strings
from ..base.keys import Key
from .hub import Restart


class AgentGather:
    """Serves one start of the script. All agents must make the same calls."""

    def __init__(self, daemon: DaemonClient) -> None:
        self._daemon = daemon
        self.count = 0  # the calls so far; the ranks number their collectives from here on

    def all_gather(self, value: object) -> list[Any]:
        """Returns each agent's JSON value, by node rank. Raises Restart if a machine is absent."""
        own = pack_strings(json.dumps(value).encode())
        reply = self._daemon.request(
            Request(Op.ALL_GATHER, Key.of_collective(self.count), value=own)
        )
        self.count += 1
        values = [Reader(each).string() for each in reply.values.values()]
        if len(values) < self._daemon.membership.founders:
            raise Restart
        return [json.loads(each) for each in values]
