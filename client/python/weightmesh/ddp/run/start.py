"""Starter: what all present machines do together when the training begins under `--ddp`.

1. When the script wraps a model, they check that it is the same everywhere, and copy the weights
   and buffers of rank 0, as DDP would.
2. At the first step, they check that all resume from the same checkpoint.
3. Each makes its Replica, the Mesh that syncs its weights. Together these *found* a run.

A copy and a run need the number of machines beforehand, so they are tried again if a machine dies.

`agent` is this rank's connection to the process that replaces torchrun on its machine. It knows the
rank's place in the job, and reaches the other machines.

gather_from_nodes(name, value) is an all-gather that returns one value for each machine that is
still present, by node rank. `refuse` ends the script with an explanation.
"""

from __future__ import annotations

import contextlib
import math
import os
import zlib
from typing import Callable, NamedTuple

import torch

from ..averaging.replica import Replica
from ..base.errors import refuse
from ..base.keys import Key
from ..collectives import module_sync
from ..collectives.agent_client import AgentClient
from ..collectives.collectives import Collectives
from ..script.models import ignored_names

# Each try can lose one machine. More failures in a row have another cause, which is then reported.
_TRIES_MAX = 3
# The optimizers' step counts may differ by this share, because each machine may have skipped other
# updates. A GradScaler skips far fewer.
_SKIPPED_SHARE_MAX = 0.1


class ResumePoint(NamedTuple):
    """The point from which a machine's script resumes."""

    loop_step: int  # the step of the framework's Trainer; 0 for a script's own loop
    has_optimizer_state: bool = False
    optimizer_step: int = 0  # the highest `step` in the optimizers' state
    weights: int = 0  # a checksum of the trained parameters


class Starter:
    """All ranks call each method together."""

    def __init__(self, agent: AgentClient, collectives: Collectives) -> None:
        self._agent, self._collectives = agent, collectives
        # Checksums of rank 0's weights that have replaced different ones on some machine. Equal
        # weights then do not prove that the machines have loaded the same checkpoint.
        self._overwritten: set[int] = set()

    def copy_module(self, module: torch.nn.Module, with_buffers: bool) -> None:
        """Gives each local rank 0 the values of the lowest rank. DDP passes them on from there."""
        tensors, nnodes = self.compare_module(module, with_buffers)

        def copy(nnodes: int) -> None:
            key = Key.of_collective(self._agent.collective_count)
            module_sync.copy_across_nodes(tensors, self._agent, nnodes, key)

        self._retry(nnodes, copy)

    def compare_module(
        self, module: torch.nn.Module, with_buffers: bool
    ) -> tuple[module_sync.NamedTensors, int]:
        """Refuses different shapes. Returns the tensors, and the number of present machines."""
        named = [*module.named_parameters(), *(module.named_buffers() if with_buffers else ())]
        # The script may have told DDP to leave some tensors alone.
        tensors = {name: x.detach() for name, x in named if name not in ignored_names(module)}
        shapes = str([(name, *value.shape, value.dtype) for name, value in tensors.items()])
        trained = [each for each in module.parameters() if each.requires_grad]
        own = zlib.crc32(shapes.encode()), module_sync.parameter_checksum(trained)
        models = self._collectives.gather_from_nodes("DistributedDataParallel", own)
        first_shapes, first_weights = models[min(models)]
        for node, (other_shapes, weights) in models.items():
            if other_shapes != first_shapes:
                ranks = [self._agent.ranks_of(each)[0] for each in (node, min(models))]
                hosts = [self._agent.hosts.get(x, "a late machine") for x in (node, min(models))]
                refuse(
                    f"rank {ranks[0]} has another model than rank {ranks[1]}. They run on "
                    f"{hosts[0]} and {hosts[1]}",
                    "Give all machines the same script, arguments and versions",
                )
            if weights != first_weights:
                self._overwritten.add(first_weights)
        return tensors, len(models)

    def found_run(self, own: ResumePoint, enter: Callable[[str, int], Replica]) -> Replica:
        """Starts a run on all present machines.

        enter(run_id, nnodes) makes this machine's replica.
        """
        agent, points = self._agent, self._collectives.gather_from_nodes("the first step", own)
        self._check_resume({agent.ranks_of(k)[0]: ResumePoint(*x) for k, x in points.items()})
        made: list[Replica] = []

        def try_to_enter(nnodes: int) -> None:
            with contextlib.suppress(IndexError):  # leave the run of a failed try, if there is one
                made.pop().leave()
            # Each try needs a run name of its own, so that it cannot meet an earlier try.
            agent.run_count += 1
            suffix = f".{agent.run_count}" if agent.run_count > 1 else ""
            made.append(enter(os.environ["TORCHELASTIC_RUN_ID"] + suffix, nnodes))

        self._retry(len(points), try_to_enter)
        return made[0]

    def _check_resume(self, points: dict[int, ResumePoint]) -> None:
        """Refuses the job unless all machines resume from the same checkpoint.

        `points` are by rank.
        """
        first = points[min(points)]
        for rank, point in points.items():
            # With equal weights the step counts may differ a little: each machine may have saved
            # its own optimizer, after skipping other updates. Under a framework they may differ by
            # any number, because a late machine skips the steps that pass while it joins.
            has_same_weights = (
                point.weights == first.weights and first.weights not in self._overwritten
            )
            skipped_share = 1 if point.loop_step else _SKIPPED_SHARE_MAX
            tolerance = skipped_share if has_same_weights else 0
            is_same_step = math.isclose(
                point.optimizer_step, first.optimizer_step, rel_tol=tolerance
            )
            is_same_kind = (
                point.loop_step == first.loop_step
                and point.has_optimizer_state == first.has_optimizer_state
            )
            if not is_same_kind or not is_same_step:
                steps = [each.loop_step or each.optimizer_step for each in (first, point)]
                detail = f", but from steps {steps[0]} and {steps[1]}" if any(steps) else ""
                refuse(
                    f"ranks {min(points)} and {rank} have not resumed from the same "
                    f"checkpoint{detail}",
                    "Without a shared disk, copy rank 0's checkpoint to all machines. weightmesh "
                    "does that only for files that it has seen the script write",
                )

    def _retry(self, nnodes: int, act: Callable[[int], None]) -> None:
        """Calls act(nnodes) until it has succeeded on all machines that are left."""
        for _ in range(_TRIES_MAX):
            failure = ""
            try:
                act(nnodes)
            except RuntimeError as error:
                failure = str(error)
            failures = self._collectives.gather_from_nodes("the start", failure)
            nnodes = len(failures)
            if not any(failures.values()):
                return
        raise RuntimeError(f"the machines cannot start together: {max(failures.values())}")
