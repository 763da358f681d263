"""The main loop of `weightmesh run` while its trainers run.

*Trainers* are the processes that run the user's script. The *job* is the training on all machines,
whose state the local daemon reports. An *operator* is a user who runs `weightmesh stop` or `evict`.

A few times a second the loop forwards signals to the trainers, restarts failed ones, reports their
exits to the daemon, and ends them if the daemon says that the job is over. It also derives the
launcher's exit code, from which a supervisor such as systemd learns whether to restart the command.

`job` has the daemon's view. `has_begun` says that the training has started somewhere, and
`has_trained` that this machine has taken part. Its flags are:

- "is_over": a trainer has finished, and no replica trains.
- "has_refused": the daemon has turned one of our trainers away for that reason.
- "is_stopped" and "is_evicted": an operator has stopped the job, or removed this machine.

Stop is an error with a message and an exit code. The code JOB_IS_OVER tells a supervisor not to
start the command again.
"""

from __future__ import annotations

import math
import signal
import time
from typing import Callable

from .._base import trainer_events
from .._base.children import is_grace_over, reap_orphans
from .._base.messages import JOB_IS_OVER, Stop, describe_end, say
from .ended_job import EndMarker
from .host.signals import ENDING, WARNING, Signals
from .node.job_link import JobLink
from .node.node import Node
from .trainers.trainers import Trainers

_WATCH_SECONDS = 0.25  # one pass of the loop; a signal or an exit wakes it at once
_SIGNALS_UNTIL_KILL = 3  # the third Ctrl-C or SIGTERM kills the trainers
# A trainer that exits this soon after SIGUSR1 or SIGUSR2 has saved and stopped, even with code 0.
# It has not finished the job.
_WARNED_SECONDS = 300
TOO_LATE = "the job has ended: its other trainers have finished, so nothing is left to join"
STOPPED = "an operator has stopped the job. The same commands resume it from its checkpoint"
_DDP_STOPPED = (
    "an operator has stopped the job. The same commands start it again: transformers and Lightning "
    "resume at this step, and any other script from the last checkpoint that it saved itself"
)
_NOT_BACK = "the job has ended before this machine could return after its crash"
_EVICTED = (
    "an operator has evicted this machine. To bring it back, run `weightmesh admit` on a machine "
    "of the job, and run this command again"
)


def describe_wait(failure: str) -> str:
    """The message for another machine's `failure` before training has begun."""
    return (
        f"{failure} before the run's start. This machine waits for it, by default for 10 minutes: "
        "fix the problem there, and run its command again"
    )


class TrainerMonitor:
    """Supervises the trainers of one `weightmesh run`.

    `node` supervises the daemon, and `job` is the channel to it. `machine` names this machine in
    messages. absent() describes a Slurm task that has not joined in time, and is otherwise empty.
    `end_marker` tells of the job's end if the daemon has not reached the other machines.

    The monitor moves through these states, and never back. Only the first restarts trainers.

    1. Running: the normal state.
    2. Refused: `_end_reason` is set, because the job is over. The trainers may still save.
    3. Ending: `_ending_signals` > 0, because the trainers have got a terminating signal. SIGKILL
       follows with the third one, or after a grace period from `_grace_began_at` on.

    At an operator's stop, the trainers that are training save and exit by themselves. Those that
    are still loading would miss the request, so the launcher *dismisses* them with SIGTERM.
    """

    def __init__(
        self,
        trainers: Trainers,
        node: Node,
        job: JobLink,
        end_marker: EndMarker,
        signals: Signals,
        machine: str,
        absent: Callable[[], str],
    ) -> None:
        self._trainers = trainers
        self._node = node
        self._job = job
        self._end_marker = end_marker
        self._signals = signals
        self._machine = machine
        self._absent = absent
        self._ending_signals = 0  # the number of terminating signals so far
        self._warned_at = -math.inf  # when SIGUSR1 or SIGUSR2 last came
        self._grace_began_at = math.inf  # when the launcher itself sent SIGTERM, or was orphaned
        self._reported_exits: set[int] = set()  # the ended trainers that have been reported
        self._finished_count = 0  # the number of trainers that ended as intended
        self._dismissed_at: dict[int, float] = {}  # by the trainer's number
        self._reported_failure = ""  # the last failure of another machine that we printed
        self.was_steered = False  # a trainer has ended at an operator's stop
        self.is_interrupted = False  # by Ctrl-C
        self._exit_code = 0  # of the first trainer that has failed
        self._end_reason: Stop | None = None  # why the launcher has ended the trainers
        self.failure = ""  # describes the first trainer that ended without finishing

    @property
    def is_stopped(self) -> bool:
        """Whether a signal has asked the trainers to stop."""
        return self._ending_signals > 0 or time.monotonic() < self._warned_at + _WARNED_SECONDS

    def run(self) -> int:
        """Returns the exit code when all trainers have ended. If one fails, the others train on."""
        trainers = self._trainers
        while trainers.running:
            self._pass_signals_on()
            trainers.poll(self._may_restart, self._job.has_trained)
            self._job.poll()  # afterwards, to get the reason if the daemon refused a trainer
            self._follow_job()
            self._report_exits()
            self._node.show_warnings()
            if trainers.running:
                self._node.watch()
            reap_orphans([self._node.daemon.pid, *(each.pid for each in trainers.running.values())])
        if self.was_steered:  # with any other code a supervisor would undo the stop
            raise Stop(_DDP_STOPPED if trainers.ddp else STOPPED, JOB_IS_OVER)
        if self._end_reason is None:
            return self._exit_code
        # If one of its trainers has finished, this machine has done its part in the ended job.
        if self._finished_count and self._end_reason.exit_code == JOB_IS_OVER:
            return self._exit_code
        raise Stop(str(self._end_reason), self._exit_code or self._end_reason.exit_code)

    def _may_restart(self, code: int) -> bool:
        """Whether a trainer that has failed with `code` should be restarted."""
        # A trainer that has saved before a scheduler's time limit exits with this code.
        if self._warned_at > -math.inf and code == 128 + signal.SIGUSR1:
            return False
        # torchrun hides the exit code of its workers, so after a signal any code may mean that.
        if self.is_stopped and self._trainers.has_torchrun:
            return False
        self._job.poll()
        has_ended = any(map(self._job.flag, ("is_over", "is_stopped", "is_evicted")))
        return not (self._ending_signals or self._end_reason or has_ended or self.was_steered)

    def _pass_signals_on(self) -> None:
        """Waits for one pass of the loop, forwards new signals, and kills overdue trainers."""
        for number in self._signals.wait(_WATCH_SECONDS):
            if number in ENDING:
                self._ending_signals += 1
            if number == signal.SIGINT:
                self.is_interrupted = True
            if number in WARNING:
                self._warned_at = time.monotonic()
            # A scheduler may have sent the signal to the trainers, too.
            if not self._signals.has_reached_all(number):
                self._trainers.send(number)
            if number in ENDING and self._ending_signals == _SIGNALS_UNTIL_KILL - 1:
                say("the next such signal kills the trainers")
        # If the process that the user started was killed, no further signal can come. So the grace
        # period begins now.
        if self._signals.is_orphaned:
            self._grace_began_at = min(self._grace_began_at, time.monotonic())
        waited = time.monotonic() - self._grace_began_at
        # The grace period is longer for a trainer that has a checkpoint to write.
        are_overdue = all(is_grace_over(x.pid, waited) for x in self._trainers.running.values())
        if self._ending_signals >= _SIGNALS_UNTIL_KILL or are_overdue:
            self._trainers.send(signal.SIGKILL)

    def _follow_job(self) -> None:
        """Reacts to the state of the job, as the daemon reports it."""
        job = self._job
        if job.has_trained:
            self._end_marker.unwatch()
        if self._end_reason is not None or self._ending_signals:
            return
        # Under --ddp a trainer is an agent, which may be waiting for the other machines' ranks.
        awaits_ranks = self._trainers.ddp and self._trainers.running
        if awaits_ranks and job.has_lost_trainer:
            self._trainers.announce(trainer_events.NO_REPLACEMENT)
        if job.flag("is_evicted"):
            self._trainers.announce(trainer_events.EVICTED)
            self._end_trainers(Stop(_EVICTED, JOB_IS_OVER))
        elif job.flag("is_stopped") or self._dismissed_at:
            self._dismiss_others()
        elif job.flag("is_over") and awaits_ranks and (code := self._trainers.crash_code()):
            # All our trainers have crashed, and were still waiting to get back into the job.
            self._end_trainers(Stop(_NOT_BACK, code))
        elif job.flag("is_over") and not job.has_trained:
            self._end_trainers(Stop(TOO_LATE, JOB_IS_OVER))
        elif self._end_marker.has_appeared and not job.has_trained:
            self._end_trainers(self._end_marker.error())
        elif job.flag("has_refused"):  # one trainer came too late, but the others may still save
            self._end_reason = Stop(TOO_LATE, JOB_IS_OVER)
        elif error := job.start_error or (awaits_ranks and job.final_failure):
            # The daemon says that the run can never start, or a failed machine cannot be replaced.
            text = f"{error} before the run's start, so the others would wait forever"
            self._end_trainers(Stop(text))
        elif not job.has_begun and not self.failure and (absent := self._absent()):
            self.failure = absent
            job.update(failure=absent)
        elif job.awaited_failure != self._reported_failure:
            # Another machine has failed before the start and may return, or it has returned.
            self._reported_failure = job.awaited_failure
            if self._reported_failure:
                say(describe_wait(self._reported_failure))

    def _dismiss_others(self) -> None:
        """Sends SIGTERM, and later SIGKILL, to trainers that an operator's stop cannot reach."""
        trainers, now = self._trainers, time.monotonic()
        for k, process in trainers.running.items():
            if k in self._dismissed_at:
                if is_grace_over(process.pid, now - self._dismissed_at[k]):
                    trainers.send(signal.SIGKILL, only=[k])
            # `is_loading` says that the trainer has not yet joined the training.
            elif not self._job.has_trained or trainers.is_loading(k):
                self.was_steered = True
                self._dismissed_at[k] = now
                trainers.send(signal.SIGTERM, only=[k])

    def _end_trainers(self, stop: Stop) -> None:
        """Sends SIGTERM to all trainers, and keeps `stop` as the reason to report at the end."""
        self._end_reason = stop
        self._ending_signals += 1
        self._trainers.send(signal.SIGTERM)
        self._grace_began_at = time.monotonic()

    def _report_exits(self) -> None:
        """Tells the daemon how many trainers are running, have finished, or have failed."""
        self._reported_exits.intersection_update(self._trainers.ended)  # drops restarted trainers
        for k, code in self._trainers.ended.items():
            if k in self._reported_exits:
                continue
            self._reported_exits.add(k)
            if self._job.flag("is_stopped") or k in self._dismissed_at:
                self.was_steered = True
                self._finished_count += 1
                continue
            if code == 0 and not self.is_stopped:
                self._finished_count += 1
            if self._end_reason is not None:  # the launcher has caused this exit, or knows why
                continue
            if not self._exit_code:
                self._exit_code = code if code >= 0 else 128 - code  # a signal N gives 128 + N
            # Before the start even a clean exit is a failure, because the others wait for it.
            if not self.failure and (code or not self._job.has_begun):
                self.failure = f"{self._trainers.name(k)} of {self._machine} {describe_end(code)}"
        # An exit that a signal has caused is no failure, because a supervisor may restart us.
        failure = {} if self._ending_signals else {"failure": self.failure}
        self._job.update(
            trainers=len(self._trainers.running), trainers_finished=self._finished_count, **failure
        )
