"""Agent: the process that replaces torchrun on one machine under `weightmesh run --ddp`.

The local weightmesh daemon connects this machine to the others. One *start* of the script has these
stages:

1. The agent gets a node rank from the daemon.
2. The agents copy the script's last checkpoint to the machines that lack it (CheckpointCopy).
3. It starts this machine's ranks with torchrun's variables. If the command runs a torchrun of its
   own, as `accelerate launch` does, that torchrun hands its ranks over to the agent (Handover).
4. Its Hub passes the ranks' requests on to the daemon. When one rank fails, the agent ends them
   all.

Another start follows if a machine leaves before the first step, if a rank requests a restart, or if
the script fails before its first step while it lacks checkpoint files. The agent and its ranks
share a temporary folder, in which an empty file (a `*_MARK`) serves as a flag.

Three helpers carry the state that the decisions here read:

- `_daemon` is the connection to the daemon. Its `has_begun` is true once the ranks have begun the
  first step of this start, and `present` has the node ranks of the machines that are still there.
- `_checkpoints` does stage 2. Its `lacks_files` says that it has skipped a copy because the script
  seemed not to resume. insist() makes the next start copy anyway.
- `_plan` has the user's options, such as --node-rank and --nproc-per-node.

Restart and TransferError lead to another start. Stop ends the agent with a message for the user.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import socket
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any, Mapping, Sequence

from .. import _names, _trainer_events, _once
from .._folder import read_json, write_json
from .._native.transfer import TransferError
from ..launcher import gpus, torchrun
from ..launcher.addresses import LOOPBACK
from ..launcher.children import CHECKPOINT_GRACE_SECONDS, CHECKPOINT_MARK, ends_with_parent
from ..launcher.messages import JOB_IS_OVER, Stop, describe_end, say
from .checkpoint_copy import CheckpointCopy
from .daemon_client import (
    NONE,
    POLL_SECONDS,
    DaemonClient,
    Op,
    Reader,
    Request,
    Sockets,
    pack_strings,
)
from .hub import FOLDER_VARIABLE, SAVE_MARK, SIGNAL_MARK, Hub, NodeInfo, Restart
from .inner_launch import Handover, Workers
from .keys import Key
from .plan import Plan
from .save_record import RESTART_REQUEST, START_INFO, StartInfo

# After one rank has failed, the others get this long to print their own errors and exit.
_SAME_END_SECONDS = 2
_GRACE_SECONDS = 30  # from SIGTERM to SIGKILL, as under torchrun
# A *false start* is a restart before the first step. Each machine that the user restarts costs one,
# so the limit is generous. It only ends a loop in which one machine always fails.
_FALSE_STARTS_MAX = 16
# The first byte of the agents' all-gathers. In release 0.6 the ranks make the first all-gather,
# and they refuse this byte, so both sides notice that the releases differ.
_AGENT_FORMAT = b"\xff"
# The agent forwards these signals to its ranks. Others reach the whole process group anyway.
_PASSED_ON = signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2


class _Ended(Exception):
    """A rank has failed, or a signal has come while no rank runs. It holds the return code."""


def _count_ranks(text: str) -> int:
    """Turns the value of --nproc-per-node into a number, as torchrun does."""
    if text.isdecimal():
        return int(text)
    count = 0 if text == "cpu" else len(gpus.visible(os.environ))
    if text == "gpu" and not count:
        raise Stop("--nproc-per-node gpu finds no GPU: check the driver, or give a number")
    return count or len(os.sched_getaffinity(0))


def _end_command(handover: Handover, command: subprocess.Popen[bytes]) -> None:
    """Tells a command with an inner torchrun that its ranks have ended, and waits for its exit."""
    handover.close()
    with contextlib.suppress(subprocess.TimeoutExpired):
        command.wait(_GRACE_SECONDS)
    command.kill()


class Agent:
    """Runs `command` on this machine until it has finished or failed."""

    def __init__(self, plan: Plan, command: Sequence[str]) -> None:
        self._plan, self._command = plan, command
        self._name = os.environ.get("WEIGHTMESH_REPLICA_PREFIX") or socket.gethostname()
        path = os.environ["WEIGHTMESH_SOCKET"]
        self._daemon = DaemonClient(path, _names.run_id(), self._name, self._poll)
        self._ranks: list[subprocess.Popen[bytes]] = []
        self._ended: set[int] = set()  # the local ranks that have exited with 0
        self._after_ranks = contextlib.ExitStack()  # clean-up that must wait for the ranks' exit
        self._signal = 0  # the signal that is ending the agent, or 0
        self._is_evicted = False  # an operator has evicted this machine, and it is the job's last
        self._folder = ""  # the temporary folder of the present start
        self._gathers = 0  # the agents' all-gathers in the present start
        self._checkpoints = CheckpointCopy(command, lambda: self._poll([], 0))
        self._restart_count = int(os.environ.get("WEIGHTMESH_RESTART_COUNT", 0))
        self._false_starts = 0  # in a row, that have not reached the first step
        self._expects_resume = False  # a healthy script was ended for a machine that had returned
        # A decoy at MASTER_PORT. Only a rank without our hooks connects to it, which is an error.
        self._master = socket.create_server((LOOPBACK, 0))

    def run(self) -> int:
        """Starts the script as often as needed, and returns the agent's exit code."""
        for number in (*_PASSED_ON, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, self._take_signal)
        # The script may save after SIGTERM. This memory file makes the launcher delay SIGKILL.
        with contextlib.suppress(AttributeError, OSError):
            os.memfd_create(CHECKPOINT_MARK)
        try:
            while self._start_once():
                self._ranks, self._ended = [], set()
        except _Ended as ended:
            code: int = ended.args[0]
            return code if code >= 0 else 128 - code  # a signal N gives 128 + N, as in a shell
        if not self._signal:
            self._checkpoints.mark_finished()
        return 0

    def _start_once(self) -> bool:
        """Runs one start of the script, and cleans up. Returns whether another start follows."""
        parent, restarts = os.environ.get(_trainer_events.FOLDER_VARIABLE), False
        with tempfile.TemporaryDirectory(prefix="weightmesh-ddp-", dir=parent) as self._folder:
            try:
                self._serve(self._folder)
            except (Restart, TransferError) as cause:
                self._count_restart(cause)
                restarts = True
            except _Ended:
                # A failure is final, unless it came before the first step on a machine that has not
                # got the last checkpoint.
                if self._daemon.has_begun or self._signal or not self._checkpoints.lacks_files:
                    raise
                say("the script may have missed its last checkpoint, and starts again with a copy")
                self._checkpoints.insist()
                restarts = True
            finally:
                self._daemon.socket.close()  # the other machines go on at once
                self._end_ranks(at_once=restarts)
                self._after_ranks.close()
        return restarts

    def _count_restart(self, cause: Exception) -> None:
        """Counts a restart, and raises Stop if the job keeps failing before its first step."""
        if self._daemon.has_begun:
            self._restart_count, self._false_starts = self._restart_count + 1, 0
            self._expects_resume = True
        elif self._false_starts < _FALSE_STARTS_MAX:
            self._false_starts += 1
        else:
            cause_text = str(cause) or "a machine keeps leaving before the first step"
            raise Stop(f"the machines cannot start together: {cause_text}. See their output")

    def _serve(self, folder: str) -> None:
        """Takes a node rank, fetches the last checkpoint, and runs the ranks until they end."""
        plan, nnodes = self._plan, _names.replicas_min()
        if (plan.node_rank or 0) >= nnodes:
            raise ValueError(
                f"the node rank is {plan.node_rank}: it must be below --nnodes {nnodes}"
            )
        # With 0 the daemon takes the number of ranks that the other machines have.
        wanted = plan.nproc_per_node or ("1" if plan.node_rank == 0 else "0")
        self._daemon.enter(
            nnodes, _count_ranks(wanted), plan.node_rank, self._checkpoints.saved_step()
        )
        own = self._daemon.membership
        # A restart must ask for the same node rank, because files on this disk may belong to it.
        self._plan = plan._replace(
            node_rank=own.node_rank, nproc_per_node=str(own.local_world_size)
        )
        is_late = own.first_step_barrier == NONE  # the other machines are already training
        # The *run info* has the settings of the running job, as a JSON list.
        run_info = self._daemon.run_info if is_late else b""
        write_json(Path(folder, START_INFO), self._prepare_files(own.node_rank, run_info))
        node = NodeInfo(
            plan,
            own.node_rank,
            nnodes,
            own.local_world_size,
            # A random number that identifies this start of the job.
            own.generation,
            run_info,
            self._gathers,
        )
        # A command that is itself torchrun runs only once. It then hands its ranks over.
        size = 1 if torchrun.is_in(self._command[:3]) else node.local_world_size
        try:
            return self._run_ranks(Workers(self._command, os.environ, size), node)
        except Handover as caught:
            handover = caught
        self._take_over(handover, node)

    def _take_over(self, handover: Handover, node: NodeInfo) -> None:
        """Starts the ranks in the place of the command's own torchrun."""
        # The agent has started the command once for each rank, and only the first copy is needed.
        workers, (command, *copies) = handover.workers, self._ranks
        for each in copies:
            each.kill()
            each.wait()
        self._ranks, self._ended = [], set()
        # The command may delete files when it ends, which the ranks still need to save.
        self._after_ranks.callback(_end_command, handover, command)
        try:
            # `workers` describes what the inner torchrun would have started. Its `nnodes` has the
            # machine counts that it allows. With 1 it has assumed a single machine, which is no
            # conflict.
            if 1 not in workers.nnodes and node.nnodes not in workers.nnodes:
                raise Stop(
                    f"the command expects {workers.nnodes[-1]} machines, and the job has "
                    f"{node.nnodes}. Give that number to `weightmesh run` as --nnodes, too"
                )
            self._run_ranks(workers, node._replace(local_world_size=workers.size))
            handover.close(has_succeeded=True)
        except Handover:
            raise Stop("each rank starts torchrun again. Give torchrun the script itself") from None
        self._daemon.socket.close()  # the other machines need not wait for the command's rest
        self._ranks, self._ended = [command], set()
        while not self._ended:
            self._poll([])

    def _run_ranks(self, workers: Workers, node: NodeInfo) -> None:
        """Starts the local ranks, and serves them until all have exited with 0."""
        folder = self._folder
        with contextlib.closing(Hub(folder, self._daemon, node)) as hub:
            for k in range(workers.size):
                self._start(k, workers, self._environment(k, node, workers.environment))
            try:
                self._await_ranks(hub)
            except Stop:
                # The ranks are healthy, so this flag tells them to save their model before they
                # end.
                if self._daemon.has_begun:
                    Path(folder, SAVE_MARK).touch()
                raise

    def _prepare_files(self, node_rank: int, run_info: bytes) -> StartInfo:
        """Brings the script's last checkpoint to this machine, unless it joins a running job."""
        self._gathers = 0
        if run_info:
            known = json.loads(run_info)[-1]  # the run info's last entry is meant for the agent
            return self._checkpoints.without_copy(
                known.get("job", 0), known.get("start", 0), self._restart_count
            )
        try:
            info = self._checkpoints.run(
                self._gather, node_rank, self._restart_count, self._expects_resume
            )
        except OSError as error:
            raise Stop(
                f"the script's checkpoint cannot be copied: {error}. Check the disk"
            ) from None
        self._restart_count = info.restart_count
        return info

    def _gather(self, value: object) -> list[Any]:
        """All-gathers a JSON value among the agents, before the ranks start.

        Returns the values by node rank. Raises Restart unless all machines are present.
        """
        own = pack_strings(_AGENT_FORMAT + json.dumps(value).encode())
        reply = self._daemon.request(
            Request(Op.ALL_GATHER, Key.of_collective(self._gathers), value=own)
        )
        self._gathers += 1
        values = [Reader(each).string() for each in reply.values.values()]
        if len(values) < self._daemon.membership.nnodes:
            raise Restart
        if not all(each.startswith(_AGENT_FORMAT) for each in values):
            raise Stop("another machine has another release of weightmesh. Install the same on all")
        return [json.loads(each[len(_AGENT_FORMAT) :]) for each in values]

    def _await_ranks(self, hub: Hub) -> None:
        """Serves the ranks until all have ended, and tells the daemon that the script is done."""
        while len(self._ended) < len(self._ranks):
            hub.serve(self._poll, self._ended)
            # No rank has connected to the hub, but one has connected to the decoy.
            if not hub.is_used and select.select([self._master], [], [], 0)[0]:
                raise Stop(
                    "the script connects to MASTER_ADDR by itself, which --ddp does not serve. Use "
                    "init_process_group, keep PYTHONPATH, and start Python without -E or -I"
                )
        # FINISH is the machines' exit barrier. The agent enters it for its ranks, unless they have
        # done so themselves, or never reached the daemon, or are ending on a signal.
        last = hub.last_forwarded
        if last is not None and last.op != Op.FINISH and not self._signal:
            self._daemon.request(last._replace(op=Op.FINISH, value=b""))

    def _environment(
        self, local_rank: int, node: NodeInfo, given: Mapping[str, str]
    ) -> dict[str, str]:
        """Returns the environment of one rank: torchrun's variables, and those for our hooks.

        The user's variables in `given` override the defaults, but not the variables of the job.
        """
        rank = node.node_rank * node.local_world_size + local_rank
        size = node.nnodes * node.local_world_size
        # Python runs boot/sitecustomize.py at its start, which installs the hooks.
        paths = str(Path(__file__).with_name("boot")), given.get("PYTHONPATH")
        digits = len(str(node.nnodes - 1))
        own = {
            **dict.fromkeys(["RANK", "ROLE_RANK"], rank),
            **dict.fromkeys(["WORLD_SIZE", "ROLE_WORLD_SIZE"], size),
            "LOCAL_RANK": local_rank,
            "LOCAL_WORLD_SIZE": node.local_world_size,
            "GROUP_RANK": node.node_rank,
            "GROUP_WORLD_SIZE": node.nnodes,
            "ROLE_NAME": "default",
            "MASTER_ADDR": LOOPBACK,
            "MASTER_PORT": self._master.getsockname()[1],
            "TORCHELASTIC_RUN_ID": _names.run_id(),
            "TORCHELASTIC_RESTART_COUNT": self._restart_count,
            "TORCHELASTIC_USE_AGENT_STORE": True,
            "PYTHONPATH": os.pathsep.join(filter(None, paths)),
            # If replicas begin with different weights, all take those of the first by name. With
            # this prefix that is node rank 0, as under DDP.
            "WEIGHTMESH_REPLICA_PREFIX": f"{node.node_rank:0{digits}}-{self._name}",
            FOLDER_VARIABLE: self._folder,
        }
        usual = {"GLOO_SOCKET_IFNAME": "lo", "PYTHONUNBUFFERED": 1, "TORCHELASTIC_MAX_RESTARTS": 0}
        if node.local_world_size > 1:
            # With that folder, a message that all local ranks would print appears only once.
            usual.update({"OMP_NUM_THREADS": 1, _once.VARIABLE: self._folder})
        return {name: str(value) for name, value in {**usual, **given, **own}.items()}

    def _start(self, local_rank: int, workers: Workers, environment: dict[str, str]) -> None:
        """Starts one rank, which dies with the agent. Only local rank 0 gets standard input."""
        stdin, stdout, stderr = workers.streams
        rank = subprocess.Popen(
            workers.command_of(local_rank),
            cwd=workers.folder,
            env=environment,
            stdin=subprocess.DEVNULL if local_rank else stdin,
            stdout=stdout,
            stderr=stderr,
            preexec_fn=ends_with_parent(signal.SIGKILL),
        )
        self._ranks.append(rank)

    def _take_signal(self, number: int, frame: object) -> None:
        """The signal handler. Notes a signal that ends the job, and forwards some to the ranks."""
        is_last = self._daemon.has_begun and len(self._daemon.present) == 1
        if is_last and not self._is_evicted and _trainer_events.is_evicted():
            # No other machine has the model, so `_poll` raises Stop, and the ranks save it first.
            self._is_evicted = True
            return
        if number not in (signal.SIGUSR1, signal.SIGUSR2):
            self._signal = number
        with contextlib.suppress(OSError):
            if self._ranks:
                # The ranks pass this flag on, so that all machines learn why the script ends.
                Path(self._folder, SIGNAL_MARK).touch()
        if number in _PASSED_ON:
            for rank in self._ranks:
                rank.send_signal(number)

    def _poll(self, sockets: Sockets, seconds: float = POLL_SECONDS) -> Sockets:
        """Returns the sockets that can be read. Raises if the ranks must end or restart."""
        ready = select.select(sockets, [], [], seconds)[0]
        if self._is_evicted:
            raise Stop("this was the job's last machine", JOB_IS_OVER)
        # A rank writes this file to request a restart. It may name a checkpoint file that all
        # machines must get first.
        if not ready and (needed := read_json(Path(self._folder, RESTART_REQUEST))) is not None:
            self._checkpoints.insist(needed)
            raise Restart
        for k, rank in enumerate(self._ranks):
            if code := rank.poll():
                if len(self._ranks) > 1 and code != JOB_IS_OVER and not self._signal:
                    say(f"local rank {k} {describe_end(code)}, so all ranks of its machine end")
                raise _Ended(code)
            if code == 0:
                self._ended.add(k)
        # After a signal, the agent ends as soon as no rank runs.
        if self._signal and len(self._ended) == len(self._ranks):
            raise _Ended(0 if self._ranks else -self._signal)
        return ready

    def _end_ranks(self, at_once: bool) -> None:
        """Gives the ranks time to end by themselves, and then sends SIGTERM and SIGKILL.

        After a signal they get longer, because they may be saving a checkpoint.
        """
        may_save = self._signal or Path(self._folder, SAVE_MARK).exists()
        seconds_to_sigterm = CHECKPOINT_GRACE_SECONDS if may_save else _SAME_END_SECONDS
        if at_once:
            seconds_to_sigterm = _SAME_END_SECONDS if self._daemon.has_begun else 0
            # A rank that has requested the restart exits when this file disappears.
            Path(self._folder, RESTART_REQUEST).unlink(missing_ok=True)
        for seconds, number in (
            (seconds_to_sigterm, signal.SIGTERM),
            (_GRACE_SECONDS, signal.SIGKILL),
        ):
            end = time.monotonic() + seconds
            for rank in self._ranks:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    rank.wait(max(end - time.monotonic(), 0))
                rank.send_signal(number)
