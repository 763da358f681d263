"""AgentClient: one rank's connection to its machine's agent, and its position in the job.

Under `weightmesh run --ddp` an *agent* process replaces torchrun on each machine. All collectives
between machines go through it: the rank sends a Request, the agent's hub merges it with those of
the other local ranks, and the machines' daemons exchange it.

While a rank waits for its reply, it may get an *interrupt* instead: another rank has begun an
all-gather, usually to average the machines' weights. The rank must take part in that all-gather,
and then repeat its own request. The first all-gather of an average is called the *vote*.

Each all-gather has a Key, and a lower key interrupts a rank that waits for a higher one. The Mesh
is the object that syncs the weights in the background; a *run* is the lifetime of one Mesh.
"""

from __future__ import annotations

import os
import select
import time
from pathlib import Path
from typing import TYPE_CHECKING, Callable, NoReturn

from ..._base.folder import read_json
from ..._native.bulk import WindowError
from ..agent.hub import FOLDER_VARIABLE, SAVE_MARK, NodeInfo, connect_to_hub
from ..base.daemon_client import NONE, Op, Reader, Reply, Request, Work
from ..base.keys import Key

if TYPE_CHECKING:  # it imports PyTorch, which this module does not need
    from ..script.passes import Passes

# A waiting rank calls on_idle() at this interval, to serve machines that need its model.
_IDLE_SECONDS = 0.25
# A rank polls this often for the result of a vote that a faster machine already has. Only a partly
# broken network holds that back for a minute. The limit is a count and not a time, so that all
# ranks of a machine give up together.
_RESULT_POLL_SECONDS, _RESULT_POLLS_MAX = 0.01, 6000


class AgentClient:
    """Connects to the agent that has started this process.

    `passes` counts this rank's training steps. on_interrupt(key) must take part in the all-gather
    that another rank has begun. on_idle() is called repeatedly during a long wait.
    """

    def __init__(
        self, passes: Passes, on_interrupt: Callable[[Key], None], on_idle: Callable[[], None]
    ) -> None:
        self.passes, self._on_interrupt, self._on_idle = passes, on_interrupt, on_idle
        # The variable is removed, so that the script's child processes do not act as ranks.
        self.folder = os.environ.pop(FOLDER_VARIABLE)
        self.local_rank = int(os.environ["LOCAL_RANK"])
        self._connection = connect_to_hub(self.folder)
        # Connection.poll would build such an object in each call.
        self._replies = select.poll()
        self._replies.register(self._connection, select.POLLIN)
        self._connection.send(self.local_rank)
        node: NodeInfo = self._connection.recv()
        # `plan` has the user's options, and `generation` identifies this start of the job.
        # `run_info` has the settings of a job that is already training, and is otherwise empty.
        self.plan, self.generation, self.run_info = node.plan, node.generation, node.run_info
        self.node_rank, self.layout = node.node_rank, node.layout
        self.nnodes, self.world_size = node.layout.nnodes, node.layout.world_size
        self.rank, self.local_world_size = node.ranks[self.local_rank], len(node.ranks)
        self.present_nodes = tuple(range(node.founders))  # node ranks of the machines that train
        # The collectives across machines, and the runs of the Mesh, so far. All ranks count alike.
        self.collective_count = node.collective_count
        self.run_count = 0
        self.hosts: dict[int, str] = {}  # by node rank, as they were at init_process_group
        self.saved_step = 0  # of rank 0's last checkpoint, as far as this rank knows
        self.is_restartable = False  # all machines restart when one comes or goes
        self.may_restart = False  # that would now give a larger or a complete world
        self.timeout_ms = 0  # of init_process_group
        self.backend_timeout_ms = 0  # the shortest one of the process groups within this machine
        self.waited_seconds = 0.0  # for other ranks, until the owner resets it
        self.is_late = bool(self.run_info)  # the machine has started after the training began
        self.is_joining = self.is_late  # it has yet to reach the step of the others
        # With --keep-going nobody reads a lost machine's data, and --exact-collectives needs
        # equal passes on all ranks. Otherwise a Trainer's work may be dealt (dealing.py).
        self.may_deal = not (self.plan.keeps_going or self.plan.is_exact)
        # Ranks may be absent, because other machines do their work.
        self.may_lack_ranks = self.may_deal and (self.is_late or node.founders < self.nnodes)
        self.work, self.machines = Work(), b""  # the Dealer's news for the daemon, and the reverse
        self.is_waiting = False  # stays true if an exception has ended a wait

    @property
    def is_lowest(self) -> bool:
        """Whether this is the lowest of the ranks that are present."""
        return self.rank == self.ranks_of(self.present_nodes[0])[0]

    def ranks_of(self, node_rank: int) -> range:
        return self.layout.ranks_of(node_rank)

    def must_save(self) -> bool:
        """Whether the agent is ending this healthy script. If so, it updates `present_nodes`."""
        present = read_json(Path(self.folder, SAVE_MARK))
        self.present_nodes = tuple(present or self.present_nodes)
        return present is not None

    def absent_ranks(self) -> list[int]:
        """The global ranks on the machines that have died or left."""
        nodes = set(range(self.nnodes)).difference(self.present_nodes)
        return [rank for node in sorted(nodes) for rank in self.ranks_of(node)]

    def make_request(self, op: Op, key: Key | None = None, value: bytes = b"") -> Request:
        """Builds a request with this rank's step and timing.

        By default `key`, which identifies the all-gather, is that of the script's next collective.
        """
        key = key or Key.of_collective(self.collective_count)
        step_us = int(1e6 * self.passes.step_seconds)
        return Request(
            op,
            key,
            # A step is a backward pass in which DDP has averaged gradients.
            step=self.passes.step,
            # Only a broadcast names a source.
            source=NONE,
            step_us=step_us,
            timeout_ms=self.timeout_ms,
            value=value,
            saved_step=self.saved_step,
            work=self.work,
        )

    def begin_training(
        self, run_info: bytes, is_restartable: bool, needs_all: bool = False, deals: bool = False
    ) -> None:
        """Tells the daemon that the training begins, and how to treat a machine that comes later.

        If `run_info`, the run's settings, is not empty, that machine joins the running job with
        them. If the job `is_restartable`, it waits until all machines restart. Otherwise it is
        turned away. A loop that `needs_all` machines cannot resume with another world size,
        and one that `deals` goes on without some.
        """
        self.is_restartable, self.may_restart = is_restartable, False
        # The daemon needs this only once from each machine.
        if self.local_rank == 0:
            request = self.make_request(Op.BEGIN, value=run_info)._replace(
                restarts=is_restartable, keeps_going=self.plan.keeps_going, needs_all=needs_all
            )
            self.send(request._replace(deals=deals))

    def restart_before_training(self, deals: bool) -> NoReturn:
        """Tells the daemon of a loop that this world cannot run. The agent then ends the ranks."""
        self.begin_training(b"", is_restartable=False, needs_all=True, deals=deals)
        self.request(Op.LOCAL_BARRIER)
        raise SystemExit(1)

    def send(self, request: Request) -> Reply:
        """Sends a request, and returns the first reply, which may be an interrupt."""
        if self.is_waiting:
            raise RuntimeError("a signal or another thread has interrupted the last collective")
        self.is_waiting = True
        began = time.monotonic()
        # A PEEK only asks whether another machine waits for an average. It comes from within a call
        # of the Mesh, which on_idle() must not enter again.
        may_block = request.op != Op.PEEK
        try:
            self._connection.send(request)
            while may_block and not self._replies.poll(1e3 * _IDLE_SECONDS):
                self._on_idle()
            reply: Reply = self._connection.recv()
        except (EOFError, ConnectionError):
            raise SystemExit(1) from None  # the agent says why
        self.is_waiting = False
        if may_block:
            self.waited_seconds += time.monotonic() - began
        # `present` is empty if the hub has answered without asking the daemon.
        if reply.present:
            self.present_nodes, self.may_restart = reply.present, reply.may_restart
            self.machines = reply.machines
        return reply

    def complete(self, request: Request) -> Reply:
        """Sends a request, takes part in all interrupts, and returns the final reply."""
        polls = 0
        while (reply := self.send(request)).is_interrupt:
            # We wait for a vote, and the interrupt is for a later all-gather of the same average.
            # We cannot take part in that before we have the vote's result.
            if reply.key.is_later_phase_of(request.key) and polls < _RESULT_POLLS_MAX:
                polls += 1  # a faster machine has the vote's result, so ours is on its way
                time.sleep(_RESULT_POLL_SECONDS)
            else:
                self._on_interrupt(reply.key)
        return reply

    def wait_for_data(self, advance: Callable[[float], bool]) -> None:
        """Calls advance(seconds), which moves the data of a large collective, until it is done.

        The daemon hears of the wait meanwhile, or it would take this script for one that hangs.
        """
        began, self.is_waiting = time.monotonic(), True
        try:
            while not advance(_IDLE_SECONDS):
                self._on_idle()
                self.is_waiting = False
                self.send(self.make_request(Op.PEEK)._replace(has_moved_data=True))
                self.is_waiting = True
        except WindowError:
            self.is_waiting = False  # the collective goes on in another way
            raise
        self.is_waiting = False
        self.waited_seconds += time.monotonic() - began

    def request(self, op: Op, key: Key | None = None, value: bytes = b"") -> Reply:
        return self.complete(self.make_request(op, key, value))

    def all_gather(self, key: Key, value: bytes) -> dict[int, bytes]:
        """Returns the values by rank. Ranks that do not train give none, and are left out."""
        values = self.values_by_rank(self.request(Op.ALL_GATHER, key, value))
        return {rank: each for rank, each in values.items() if each}

    def values_by_rank(self, reply: Reply) -> dict[int, bytes]:
        """Splits the value of each machine in an all-gather's reply into those of its ranks."""
        readers = {node: Reader(value) for node, value in reply.values.items()}
        return {k: each.string() for node, each in readers.items() for k in self.ranks_of(node)}
