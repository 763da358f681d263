"""JobEntry: takes one machine into the next start of a `weightmesh run --ddp` job.

The *agent*, which replaces torchrun on the machine, calls `enter` before each start of the script:

1. A backup of rank 0's checkpoint, if this machine has kept one, moves into place.
2. The daemon gives the machine a node rank, as soon as enough machines are there.
3. The agents agree on the job's settings, and copy the last checkpoint to those that lack it.

A machine that joins a job which is already training gets the settings from the daemon instead, as
the *run info*. It needs no checkpoint.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator

from ..._base import names
from ..._base.messages import Stop
from ...launcher.arguments.ddp_plan import Plan
from ...launcher.host import gpus
from ..base.daemon_client import NONE, DaemonClient
from ..base.layout import Layout
from ..files.backup_store import BackupStore
from ..files.checkpoint_copy import CheckpointCopy
from ..files.save_record import StartInfo
from .agent_gather import AgentGather
from .hub import NodeInfo


def _count_ranks(text: str) -> int:
    """Turns the value of --nproc-per-node into a number, as torchrun does."""
    if text.isdecimal():
        return int(text)
    count = 0 if text == "cpu" else len(gpus.visible(os.environ))
    if text == "gpu" and not count:
        raise Stop("--nproc-per-node gpu finds no GPU: check the driver, or give a number")
    return count or len(os.sched_getaffinity(0))


@contextlib.contextmanager
def _explaining_disk_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise Stop(f"the script's checkpoint cannot be copied: {error}. Check the disk") from None


class JobEntry:
    """It lives as long as the agent. `plan` has the user's options, and later those of the job."""

    def __init__(self, plan: Plan, daemon: DaemonClient, checkpoints: CheckpointCopy) -> None:
        self.plan, self._daemon, self._checkpoints = plan, daemon, checkpoints
        self._nnodes_max = names.replicas_min()
        self._world_size = 0  # of the last start that had the job's full size
        self.backups = BackupStore(checkpoints.record_path)

    @property
    def is_elastic(self) -> bool:
        return 0 < self.plan.nnodes_min < self._nnodes_max

    def enter(self, restart_count: int) -> tuple[NodeInfo, StartInfo]:
        """Returns this machine's place, and what its ranks must know of the checkpoints.

        It raises Restart or TransferError if a machine leaves meanwhile.
        """
        plan, daemon, most = self.plan, self._daemon, self._nnodes_max
        if (plan.node_rank or 0) >= most:
            raise ValueError(f"the node rank is {plan.node_rank}: it must be below --nnodes {most}")
        size = _count_ranks(plan.nproc_per_node) if plan.nproc_per_node else 0
        with _explaining_disk_errors():
            self.backups.restore()
        daemon.enter(plan.nnodes_min, most, plan.node_rank, self._checkpoints.stored_step())
        own, gather = daemon.membership, AgentGather(daemon)
        # A restart must ask for the same node rank, because files on this disk may belong to it.
        self.plan = plan._replace(
            node_rank=own.node_rank, nnodes_min=own.nnodes_min if own.nnodes_min < most else 0
        )
        run_info = daemon.run_info if own.first_step_barrier == NONE else b""
        if run_info:
            layout, info = self._follow(run_info, size, restart_count)
        else:
            # The first machine takes torchrun's default, and the others follow it.
            layout = self._agree(gather, size or int(plan.node_rank == 0))
            with _explaining_disk_errors():
                can_resume = bool(self.plan.resume_arguments)
                info = self._checkpoints.run(
                    gather.all_gather, own.node_rank, restart_count, can_resume
                )
        self.plan = self.plan._replace(nproc_per_node=str(layout.sizes[own.node_rank]))
        daemon.report.stored_step = self._checkpoints.stored_step()
        self._world_size = layout.world_size if layout.nnodes == most else 0
        place = own.node_rank, layout, own.generation
        return NodeInfo(self.plan, *place, run_info, gather.count, own.founders), info

    def forget_place(self) -> None:
        """The job has gone on without this machine, which comes back like a new one."""
        self.plan = self.plan._replace(node_rank=None)
        self._daemon.forget_job()

    def _agree(self, gather: AgentGather, size: int) -> Layout:
        """Settles the job's settings. An option for the whole job holds if any machine has it.

        `size` is this machine's number of ranks, or 0 to take that of the first one that has any.
        """
        plan = self.plan
        own = size, self._world_size, plan.keeps_going, plan.restarts, plan.resume_arguments
        sizes, world_sizes, keeps_going, restarts, arguments = zip(*gather.all_gather(own))
        self.plan = plan._replace(
            keeps_going=any(keeps_going),
            restarts=any(restarts) or self.is_elastic,
            resume_arguments=plan.resume_arguments or max(arguments),
        )
        usual = next(filter(None, sizes), 1)
        present = [each or usual for each in sizes]
        place = self._daemon.membership
        if not (place.keeps_size and max(world_sizes)):
            return Layout([*present, *[usual] * place.vacancies])
        # A Trainer that resumed with another world size would repeat or skip data.
        missing, count = max(world_sizes) - sum(present), place.vacancies
        if missing < count or (missing and not count):
            raise Stop(
                f"the job's Trainer needs {max(world_sizes)} ranks, and these machines have "
                f"{sum(present)}. Give a new machine the --nproc-per-node of its predecessor"
            )
        return Layout([*present, *((missing + k) // count for k in range(count))])

    def _follow(self, run_info: bytes, size: int, restart_count: int) -> tuple[Layout, StartInfo]:
        """Adopts the settings of the running job that this machine joins."""
        known = json.loads(run_info)[-1]  # the run info's last entry is meant for the agent
        layout, node_rank = Layout(known["sizes"]), self._daemon.membership.node_rank
        if size not in (0, layout.sizes[node_rank]):
            raise Stop(
                f"this machine replaces node rank {node_rank}, which has had "
                f"--nproc-per-node {layout.sizes[node_rank]}: give it the same"
            )
        self.plan = self.plan._replace(keeps_going=known["keeps_going"], restarts=known["restarts"])
        return layout, self._checkpoints.without_copy(known["job"], known["start"], restart_count)
