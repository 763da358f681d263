"""One `weightmesh run` on one machine: start the daemon, join the job, run the trainers, leave.

This module has the order of the steps, and the modules that it imports implement them. Its terms:

- A *launch* is one `weightmesh run`, and a *job* is the launches on all machines, its *members*.
- The *first* machine opens a job, and the others join through any member, with the job's secret
  *token*. A job is *open* if other machines can take part.
- A *trainer* is a process that runs the user's script, and trains a *replica* of the model.
- Under Slurm each task is a launch. Task 0 gives the token to the *later* tasks in *join files*.
- The *daemon* exchanges the replicas' weights with the other machines. Node supervises it.

`member.job` is the channel to the daemon. It has the state of the whole job:

- `has_begun`: the training has started somewhere. `has_trained`: this machine has taken part.
- `awaited_failure` describes another machine that has failed before the start, and may return.
- "is_over": a trainer has finished, and no replica trains. "is_stopped": by `weightmesh stop`.
- "first_node_is_lost": the first machine has not finished, and does not answer.

The exit code JOB_IS_OVER tells a supervisor not to start the command again.
"""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import NamedTuple

from .._base import once, trainer_events
from .._base.children import end_children
from .._base.messages import JOB_IS_OVER, report_error, say
from . import announcements, file_collisions, start_over, unused_token
from .arguments import ddp_plan as plan
from .arguments.request import Request
from .host.programs import Programs
from .host.signals import ENDING, Signals
from .member import Joined, Member
from .trainer_monitor import TrainerMonitor
from .trainers.console import Console
from .trainers.reporter import Reporter
from .trainers.trainers import Trainers

_FLUSH_SECONDS = 0.25  # between two checks for a signal, while the last output is printed
_ONE_FOLDER = (
    "all replicas run in the same folder, and each believes that it is rank 0. Write files only "
    "`if weightmesh.is_writer(folder)`. The checkpoints that Mesh writes are safe without that"
)


class _Outcome(NamedTuple):
    """How a launch has ended."""

    code: int  # its exit code
    is_stopped: bool  # by a signal

    @property
    def has_succeeded(self) -> bool:
        return self.code == 0 and not self.is_stopped

    @property
    def has_finished(self) -> bool:
        """Whether this machine has no work left in the job."""
        return self.has_succeeded or self.code == JOB_IS_OVER


class Launch:
    """One launch, which goes through three phases.

    join   Starts the daemon, and finds the job. No trainer runs yet, so a terminating signal simply
           raises SystemExit.
    train  `_monitor` supervises the trainers, and forwards signals. A notebook overrides this
           phase, and has no `_monitor`.
    leave  Follows either phase, also after an error. The trainers end before the daemon does.
    """

    def __init__(self, request: Request, programs: Programs, folder: Path) -> None:
        self.request = request
        self.member = Member(request, programs, folder)
        self._folder = folder
        self._joined: Joined | None = None
        # These three exist once the trainers start.
        self._console: Console | None = None
        self._reporter: Reporter | None = None
        self._monitor: TrainerMonitor | None = None

    def run(self, signals: Signals) -> int:
        """Runs all three phases, and returns the exit code."""
        failure = ""
        code = 1
        try:
            with signals.interrupting():
                self._joined = self.member.join()
                if not self.request.is_later_task:
                    announcements.announce(self.request, self.member, self._joined)
            code = self.train(self._joined, signals)
        except (RuntimeError, OSError) as error:
            code, failure = report_error(error), str(error)
        finally:
            self._leave(code, failure, signals)
        return code

    def train(self, joined: Joined, signals: Signals) -> int:
        """Starts the trainers, and returns the exit code once all of them have ended."""
        request, member = self.request, self.member
        common = self._trainer_environment(joined)
        _warn_of_script(request)
        self._console = console = Console(request.local, "rank" if request.ranks else "replica")
        self._reporter = reporter = Reporter(self._folder / "news", console)
        common[trainer_events.FOLDER_VARIABLE] = str(reporter.folder)
        trainers = Trainers(request, common, member.replica_prefix, console, reporter)
        late_at = time.monotonic() + request.join_seconds

        def absent() -> str:
            """Describes a Slurm task that has not joined in time. Empty if there is none."""
            is_late = time.monotonic() > late_at
            tasks = member.join_files.pending() if member.join_files and is_late else []
            return (
                f"task {tasks[0]} has not joined within {request.join_seconds} s" if tasks else ""
            )

        self._monitor = TrainerMonitor(
            trainers, joined.node, member.job, member.end_marker, signals, member.title, absent
        )
        return self._monitor.run()

    def _trainer_environment(self, joined: Joined) -> dict[str, str]:
        """The environment variables that all trainers share."""
        request = self.request
        common = {**os.environ, **self.member.variables(joined)}
        if request.local > 1:
            # The folder through which the trainers avoid printing the same warning: see
            # _base/once.py.
            said = self._folder / "said"
            said.mkdir()
            common[once.VARIABLE] = str(said)
        if request.ddp:
            common["TORCHELASTIC_MAX_RESTARTS"] = str(request.restarts_max)
            if request.ddp.nproc_per_node not in ("", "1"):  # as torchrun does
                common.setdefault("OMP_NUM_THREADS", "1")
        return common

    def _leave(self, code: int, failure: str, signals: Signals) -> None:
        """Ends all children, and leaves the files that the next launch on this machine needs.

        Before the daemon exits, it tells the other machines how this launch has ended.
        """
        monitor, member = self._monitor, self.member
        # Without a monitor, any end but a failure counts as a stop, by a signal or by a notebook.
        outcome = _Outcome(code, is_stopped=monitor.is_stopped if monitor else not failure)
        if monitor is None and failure and not outcome.has_finished:
            member.job.update(failure=f"the launcher of {member.title} has failed ({failure})")
        if member.join_files:
            reason = failure or (monitor.failure if monitor else "") or "task 0 has finished"
            # Tells the Slurm tasks that have not joined yet why the job has ended.
            member.join_files.withdraw("" if outcome.is_stopped and not failure else reason)
            member.join_files.acknowledge()
        if member.node is not None:
            end_children(spared=[member.node.daemon.pid])
            member.node.show_repeats()
        summary = self._summarize(code)
        member.leave(outcome.has_finished, signals)
        # Only the daemon's last state is sure to show a run that has just started.
        self._prepare_next_launch(outcome)
        self._print_last_lines(outcome, summary, signals)

    def _summarize(self, code: int) -> list[str]:
        """The lines to print at the very end. The daemon must still be running."""
        if self._monitor is None or self._joined is None or self.request.is_later_task:
            return []
        lines = []
        if code in (0, JOB_IS_OVER) and self.member.job.has_trained:
            lines += announcements.describe_training(self._joined)
        if self._monitor.is_interrupted:  # by Ctrl-C
            lines += announcements.describe_other_machines(self.request, self._joined)
        return lines

    def _prepare_next_launch(self, outcome: _Outcome) -> None:
        """Writes or removes the files that tell the next launch here which job it belongs to."""
        request, member, monitor, job = self.request, self.member, self._monitor, self.member.job
        code, is_stopped, has_finished = outcome.code, outcome.is_stopped, outcome.has_finished
        # The file `kept` leads a Slurm task back to its job. It stays only after a failure in
        # training.
        if member.join_files and (has_finished or is_stopped or not job.has_begun):
            member.join_files.kept.unlink(missing_ok=True)
        # If the first machine has missed the job's end, its restart must not begin a new job. But a
        # job that an operator or a scheduler has stopped is meant to be resumed.
        first_missed_end = not has_finished if request.is_first else job.flag("first_node_is_lost")
        # An operator has stopped the job, or a signal to one machine has ended it on all.
        was_steered = job.flag("is_stopped") or (monitor is not None and monitor.was_steered)
        was_preempted = self._reporter is not None and self._reporter.was_preempted
        has_ended = job.flag("is_over") and not (was_steered or was_preempted)
        member.end_marker.close()
        # A marker that has appeared may be gone again, because the first machine has read it.
        is_marked = member.end_marker.has_appeared
        if has_ended and first_missed_end and not (member.join_files or is_marked):
            member.end_marker.write()
        # After a failure before the start, the other machines still wait with this token.
        has_failed = job.awaited_failure or (code and not is_stopped)  # elsewhere, or here
        if request.needs_new_token and monitor is not None and has_failed and not job.has_begun:
            unused_token.keep(request, member.token)
        if request.is_first and monitor is not None:
            # Forgets the --start-over request if its job has ended.
            start_over.conclude(request, code)

    def _print_last_lines(self, outcome: _Outcome, summary: list[str], signals: Signals) -> None:
        """Prints the final messages, and waits until the trainers' output is flushed."""
        request, member = self.request, self.member
        if self._reporter is None or self._console is None or member.node is None:
            return
        has_final_state = member.node.daemon.poll() == 0  # otherwise its last state may be missing
        asks_for_help = not {"-h", "--help"}.isdisjoint(request.command)
        should_have_trained = outcome.has_succeeded and has_final_state and not asks_for_help
        self._reporter.conclude(member.job.has_trained, should_have_trained, bool(request.ddp))
        for line in summary:
            say(line)
        while not self._console.finish(_FLUSH_SECONDS):
            if any(number in ENDING for number in signals.wait(0)):
                break


def _warn_of_script(request: Request) -> None:
    """Warns if the script's text suggests that it needs --ddp, or that its copies collide."""
    if request.ddp or request.is_later_task:
        return
    # Whether several copies of the script share a folder, and each takes itself for rank 0.
    has_copies = request.slurm is not None or (request.local > 1 and not request.ranks)
    if plan.looks_like_ddp(request.command):
        say(f"the script seems to create no Mesh, so it trains alone. {plan.FLAG_ADVICE}")
    # The script seems to write files, so its copies could overwrite each other's.
    elif has_copies and file_collisions.may_collide(request.command):
        say(_ONE_FOLDER)
