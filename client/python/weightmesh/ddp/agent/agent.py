"""Agent: the process that replaces torchrun on one machine under `weightmesh run --ddp`.

The local weightmesh daemon connects this machine to the others. One *start* of the script has these
stages:

1. The agent gets a node rank, and agrees with the others on the job's settings (JobEntry).
2. The agents copy the script's last checkpoint to the machines that lack it (CheckpointCopy).
3. It starts this machine's ranks with torchrun's variables. If the command runs a torchrun of its
   own, as `accelerate launch` does, that torchrun hands its ranks over to the agent (Handover).
4. Its Hub passes the ranks' requests on to the daemon. When one rank fails, the agent ends them
   all.

Another start follows if a machine leaves before the first step, or later if the job allows
restarts. It also does if a rank requests it, or if the script fails before its first step while it
lacks checkpoint files. The agent and its ranks share a temporary folder, in which a file (a
`*_MARK`) serves as a flag.

Three objects carry the state that the decisions here read:

- `_daemon` is the connection to the daemon. Its `has_begun` is true once the ranks have begun the
  first step of this start, and `present` has the node ranks of the machines that are still there.
- `_checkpoints` does stage 2. Its `lacks_files` says that it has skipped a copy because the script
  seemed not to resume. insist() makes the next start copy anyway.
- `_entry.plan` has the job's options, such as --keep-going.

Restart and TransferError lead to another start, and Lost may. Stop ends the agent with a message.
Each wait for the daemon or the ranks goes through `_poll`, which may raise Restart, Stop or _Ended.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import select
import shlex
import signal
import socket
import subprocess
import tempfile
from pathlib import Path
from collections.abc import Sequence

from ..._base import names, trainer_events
from ..._base.children import CHECKPOINT_GRACE_SECONDS, CHECKPOINT_MARK
from ..._base.folder import read_json, write_json
from ..._base.messages import JOB_IS_OVER, Stop, describe_end, say
from ..._native.transfer import TransferError
from ...launcher.arguments.ddp_plan import Plan
from ...launcher.host import torchrun
from ...launcher.host.addresses import LOOPBACK
from ..base.daemon_client import POLL_SECONDS, DaemonClient, Lost, Op, Sockets
from ..base.layout import Layout
from ..files.checkpoint_backup import CheckpointBackup
from ..files.checkpoint_copy import CheckpointCopy
from ..files.save_record import RESTART_REQUEST, START_INFO
from .hub import SAVE_MARK, SIGNAL_MARK, UNDEALT_MARK, Hub, NodeInfo, Restart
from .inner_launch import Handover, Workers
from .job_entry import JobEntry
from .rank_environment import AgentInfo, rank_environment
from .worker_group import GRACE_SECONDS, WorkerGroup

# After one rank has failed, the others get this long to print their own errors and exit.
_SAME_END_SECONDS = 2
# A *false start* is a restart before the first step. Each machine that the user restarts costs one,
# so the limit is generous. It only ends a loop in which one machine always fails.
_FALSE_STARTS_MAX = 16
# The agent forwards these signals to its ranks. Others reach the whole process group anyway.
_FORWARDED_SIGNALS = signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2
_CURES = (
    "Nobody else does its share of the work, so the job ends. Start all machines again to resume "
    "from the script's last checkpoint. With --max-restarts the job would wait for a replacement, "
    "with --nnodes MIN:MAX restart on the machines that are left, and with --keep-going train on "
    "without that machine's data"
)


class _Ended(Exception):
    """A rank has failed, or a signal has come while no rank runs. It holds the return code."""


@dataclasses.dataclass
class _Restarts:
    """The restarts of the script so far."""

    count: int  # those after the first step; the script sees it as TORCHELASTIC_RESTART_COUNT
    false_starts: int = 0  # in a row
    crashes: int = 0  # of this machine's script, if no launcher counts them

    def add(self, cause: Exception, has_trained: bool) -> None:
        """Counts a restart, and raises Stop if the job keeps failing before its first step."""
        if has_trained:
            self.count += 1
            self.false_starts = 0
        elif self.false_starts < _FALSE_STARTS_MAX:
            self.false_starts += 1
        else:
            cause_text = str(cause) or "a machine keeps leaving before the first step"
            raise Stop(f"the machines cannot start together: {cause_text}. See their output")


def _end_command(handover: Handover, command: subprocess.Popen[bytes]) -> None:
    """Tells a command with an inner torchrun that its ranks have ended, and waits for its exit."""
    handover.close()
    with contextlib.suppress(subprocess.TimeoutExpired):
        command.wait(GRACE_SECONDS)
    command.kill()


class Agent:
    """Runs `command` on this machine until it has finished or failed."""

    def __init__(self, plan: Plan, command: Sequence[str]) -> None:
        self._command = command
        self._name = os.environ.get("WEIGHTMESH_REPLICA_PREFIX") or socket.gethostname()
        path = os.environ["WEIGHTMESH_SOCKET"]
        self._daemon = DaemonClient(path, names.run_id(), self._name, self._poll)
        # The processes of this start. The group is false until one of them has been started.
        self._ranks = WorkerGroup()
        self._after_ranks = contextlib.ExitStack()  # clean-up that must wait for the ranks' exit
        self._ending_signal = 0  # the signal that is ending the agent, or 0
        self._is_cut_short = False  # that signal came while the script was running
        self._is_evicted = False  # an operator has evicted this machine, and it is the job's last
        self._folder = ""  # the temporary folder of the present start
        self._checkpoints = CheckpointCopy(command, lambda: self._poll([], 0))
        self._entry = JobEntry(plan, self._daemon, self._checkpoints)
        self._restarts = _Restarts(int(os.environ.get("WEIGHTMESH_RESTART_COUNT", 0)))
        # A decoy at MASTER_PORT. Only a rank without our hooks connects to it, which is an error.
        self._decoy = socket.create_server((LOOPBACK, 0))

    def run(self) -> int:
        """Starts the script as often as needed, and returns the agent's exit code."""
        for number in (*_FORWARDED_SIGNALS, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, self._on_signal)
        # The script may save after SIGTERM. This memory file makes the launcher delay SIGKILL.
        with contextlib.suppress(AttributeError, OSError):
            os.memfd_create(CHECKPOINT_MARK)
        try:
            while self._start_once():
                self._ranks = WorkerGroup()
        except _Ended as ended:
            code: int = ended.args[0]
            # With --socket there is no launcher, and Kubernetes reads this code. It would not
            # replace an evicted pod whose script has caught SIGTERM and exited with 0.
            if self._is_cut_short and trainer_events.FOLDER_VARIABLE not in os.environ:
                code = code or -self._ending_signal
            return code if code >= 0 else 128 - code  # a signal N gives 128 + N, as in a shell
        if not (self._ending_signal or trainer_events.has_happened(trainer_events.PREEMPTED)):
            self._checkpoints.mark_finished()
            self._entry.backups.remove()
        return 0

    def _start_once(self) -> bool:
        """Runs one start of the script, and cleans up. Returns whether another start follows."""
        parent = os.environ.get(trainer_events.FOLDER_VARIABLE)
        restarts = stays_connected = False
        with tempfile.TemporaryDirectory(prefix="weightmesh-ddp-", dir=parent) as self._folder:
            try:
                node, info = self._entry.enter(self._restarts.count)
                self._restarts.count = info.restart_count
                write_json(Path(self._folder, START_INFO), info)
                added = shlex.split(node.plan.resume_arguments) if info.expected_step else []
                self._run_command(node, [*self._command, *added])
            except (Restart, TransferError) as cause:
                self._restarts.add(cause, has_trained=self._daemon.has_begun)
                restarts, stays_connected = True, self._daemon.has_begun
            except Lost as loss:
                self._on_loss(loss)
                restarts, stays_connected = True, self._daemon.has_begun and not loss.joins_again
            except _Ended as ended:
                if not self._may_try_again(ended.args[0]):
                    raise
                restarts = True
            finally:
                # The next start waits for a machine that is still connected, even while it saves.
                # Otherwise the other machines must learn at once that this one has left.
                if not stays_connected:
                    self._daemon.socket.close()
                self._end_ranks(for_restart=restarts)
                self._after_ranks.close()
        return restarts

    def _on_loss(self, loss: Lost) -> None:
        """Raises Stop, unless the job goes on with a restart."""
        if self._entry.plan.keeps_going and not loss.restarts:
            raise Stop(f"{loss}. The script's own files lack the training since then")
        cause = str(loss)
        if obstacle := read_json(Path(self._folder, UNDEALT_MARK)):
            cause += f". The others cannot take over its work, because {obstacle}"
        if not loss.restarts:
            raise Stop(f"{cause}. {_CURES}")
        own = self._daemon.membership
        if loss.joins_again:
            say(f"{loss}. The script starts again, to join them")
            self._entry.forget_place()
        elif own.keeps_size and not own.nnodes_needed:
            say(f"{loss}. The script starts again, and the present machines share all work")
        elif (needed := max(own.nnodes_min, own.nnodes_needed)) >= own.nnodes or own.keeps_size:
            say(f"{cause}. The script starts again when the job has {needed} machines")
        else:
            say(f"{loss}. The script starts again on the machines that are left")
        self._restarts.add(loss, has_trained=self._daemon.has_begun)

    def _may_try_again(self, code: int) -> bool:
        """Whether the agent itself starts the script again after it has failed with `code`."""
        if self._ending_signal or code == JOB_IS_OVER:
            return False
        if not self._daemon.has_begun and self._checkpoints.lacks_files:
            say("the script may have missed its last checkpoint, and starts again with a copy")
            self._checkpoints.insist()
            return True
        # With --socket there is no launcher, which would otherwise restart this agent.
        restarts, most = self._restarts, int(os.environ.get("TORCHELASTIC_MAX_RESTARTS", 0))
        has_launcher = trainer_events.FOLDER_VARIABLE in os.environ
        if has_launcher or restarts.crashes >= most or self._daemon.report.was_signalled:
            return False
        restarts.crashes += 1
        restarts.count += 1
        say(f"the script {describe_end(code)}; restart {restarts.crashes} of {most}")
        return True

    def _run_command(self, node: NodeInfo, command: Sequence[str]) -> None:
        """Runs the user's command until all its ranks have ended.

        Usually each copy of the command is one rank. But a command may start its ranks through
        torchrun. That torchrun then connects to the hub, which raises Handover with the connection.
        """
        # If the command is visibly torchrun, one copy is enough.
        size = 1 if torchrun.is_in(command[:3]) else len(node.ranks)
        try:
            return self._run_ranks(Workers(command, os.environ, size), node)
        except Handover as caught:
            handover = caught
        self._take_over(handover, node)

    def _take_over(self, handover: Handover, node: NodeInfo) -> None:
        """Starts the ranks in the place of the command's own torchrun."""
        # A command that hides its torchrun has been started once for each rank. One copy is enough.
        workers = handover.workers
        command = self._ranks.kill_all_but_first()
        self._ranks = WorkerGroup()
        # The command may delete files when it ends, which the ranks still need to save.
        self._after_ranks.callback(_end_command, handover, command)
        try:
            # `workers` describes what the inner torchrun would have started. Its `nnodes` has the
            # machine counts that it allows. With 1 it has assumed a single machine, which is no
            # conflict.
            nnodes = node.layout.nnodes
            if 1 not in workers.nnodes and nnodes not in workers.nnodes:
                raise Stop(
                    f"the command expects {workers.nnodes[-1]} machines, and the job has "
                    f"{nnodes}. Give --nnodes, --node-rank and --master-addr to "
                    "`weightmesh run`, too"
                )
            if workers.size != len(node.ranks):  # the other machines likely have the same command
                node = node._replace(layout=Layout([workers.size] * nnodes))
            self._run_ranks(workers, node)
            handover.close(has_succeeded=True)
        except Handover:
            raise Stop("each rank starts torchrun again. Give torchrun the script itself") from None
        self._daemon.socket.close()  # the other machines need not wait for the command's rest
        # The command may go on after its torchrun has returned, so it is now the process to watch.
        self._ranks = WorkerGroup([command])
        while not self._ranks.is_done:
            self._poll([])

    def _run_ranks(self, workers: Workers, node: NodeInfo) -> None:
        """Starts the local ranks, and serves them until all have exited with 0."""
        folder = self._folder
        agent = AgentInfo(self._name, folder, self._decoy.getsockname()[1], self._restarts.count)
        report = self._daemon.report
        report.first_rank, report.ranks = node.ranks[0], len(node.ranks)
        record_path = self._checkpoints.record_path
        backup = CheckpointBackup(record_path, node.node_rank, node.generation, report)
        self._after_ranks.callback(backup.close)
        with contextlib.closing(Hub(folder, self._daemon, node, backup)) as hub:
            for k in range(workers.size):
                self._ranks.start(k, workers, rank_environment(k, node, agent, workers.environment))
            try:
                self._await_ranks(hub)
            except (Stop, Lost) as end:
                # The ranks are healthy, so this flag tells them to save their model first.
                if self._daemon.has_begun and (isinstance(end, Stop) or end.must_save):
                    write_json(Path(folder, SAVE_MARK), self._daemon.present)
                raise
            except _Ended as ended:
                # The script has caught a signal and ended well, perhaps together with the others.
                if ended.args[0] == 0 and (last := hub.last_forwarded) is not None:
                    report.has_succeeded = True
                    self._daemon.notify(last._replace(op=Op.FINISH, value=b""))
                raise

    def _await_ranks(self, hub: Hub) -> None:
        """Serves the ranks until all have ended, and tells the daemon that the script is done."""
        while not self._ranks.is_done:
            hub.serve(self._poll, self._ranks.succeeded)
            # No rank has connected to the hub, but one has connected to the decoy.
            if not hub.is_used and select.select([self._decoy], [], [], 0)[0]:
                raise Stop(
                    "the script connects to MASTER_ADDR by itself, which --ddp does not serve. Use "
                    "init_process_group, keep PYTHONPATH, and start Python without -E or -I"
                )
        # FINISH is the machines' exit barrier. A rank may have passed it already, but only the
        # agent knows the exit codes.
        if (last := hub.last_forwarded) is not None:
            self._daemon.report.has_succeeded = True
            self._daemon.request(last._replace(op=Op.FINISH, value=b""))

    def _on_signal(self, number: int, frame: object) -> None:
        """The signal handler. Notes a signal that ends the job, and forwards some to the ranks."""
        is_last_machine = self._daemon.has_begun and len(self._daemon.present) == 1
        is_evicted = trainer_events.has_happened(trainer_events.EVICTED)
        if is_last_machine and not self._is_evicted and is_evicted:
            # No other machine has the model, so `_poll` raises Stop, and the ranks save it first.
            self._is_evicted = True
            return
        if number not in (signal.SIGUSR1, signal.SIGUSR2):
            self._ending_signal = number
            self._is_cut_short |= not self._ranks.is_done
        with contextlib.suppress(OSError):
            if self._ranks:
                # The ranks pass this flag on, so that all machines learn why the script ends.
                Path(self._folder, SIGNAL_MARK).touch()
                self._daemon.report.was_signalled = True
        if number in _FORWARDED_SIGNALS:
            self._ranks.send_signal(number)

    def _poll(self, sockets: Sockets, seconds: float = POLL_SECONDS) -> Sockets:
        """Returns the sockets that can be read. Raises if the ranks must end or restart."""
        ready = select.select(sockets, [], [], seconds)[0]
        if self._is_evicted:
            raise Stop("this was the job's last machine", JOB_IS_OVER)
        awaits_all = not self._ranks and self._restarts.count and not self._entry.is_elastic
        if awaits_all and trainer_events.has_happened(trainer_events.NO_REPLACEMENT):
            raise Stop("the lost machine has no restarts left, so the job ends", JOB_IS_OVER)
        # A rank writes this file to request a restart. It may name a checkpoint file that all
        # machines must get first.
        if not ready and (needed := read_json(Path(self._folder, RESTART_REQUEST))) is not None:
            self._checkpoints.insist(needed)
            raise Restart
        if failure := self._ranks.poll():
            k, code = failure
            if len(self._ranks) > 1 and code != JOB_IS_OVER and not self._ending_signal:
                say(f"local rank {k} {describe_end(code)}, so all ranks of its machine end")
            raise _Ended(code)
        # After a signal, the agent ends as soon as no rank runs. If ranks were started, they have
        # all exited with 0. Otherwise the signal itself is the result.
        if self._ending_signal and self._ranks.is_done:
            raise _Ended(0 if self._ranks else -self._ending_signal)
        return ready

    def _end_ranks(self, for_restart: bool) -> None:
        """Ends the ranks. After a signal they get longer, because they may be saving."""
        may_save = self._ending_signal or Path(self._folder, SAVE_MARK).exists()
        seconds_to_sigterm = CHECKPOINT_GRACE_SECONDS if may_save else _SAME_END_SECONDS
        if for_restart:
            seconds_to_sigterm = seconds_to_sigterm if self._daemon.has_begun else 0
            # A rank that has requested the restart exits when this file disappears.
            Path(self._folder, RESTART_REQUEST).unlink(missing_ok=True)
        self._ranks.end(seconds_to_sigterm)
