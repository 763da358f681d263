"""Decides at each step boundary whether a trainer saves, and whether it then exits.

The Controller collects signals and operators' requests, makes all ranks agree on them, and gets a
SavePlan from the C library's policy (include/weightmesh/saving.h). A plan says whether the replicas
`average` their weights, which kind of checkpoint to `write`, and its `sequel`: what follows the
write, such as an exit. The Controller does not know how to average or save a model. That is the job
of an *adapter*, of which there are three:

- checkpointer.py, for `Mesh(checkpoint=)`;
- integrations/_stop_handler.py, for the Lightning and transformers callbacks;
- the package `ddp`, for unchanged torchrun scripts.

At each boundary the adapter calls `decide`, and then `write` and `conclude` as the plan says.

The sequels are:

- CONTINUE: the training goes on.
- CALL_HANDLER: run the script's own signal handler, and take one more step.
- INTERRUPT: pass Ctrl-C on to the script.
- EXIT: exit with 128 + the signal's number.
- RETURN: end the loop, and let the script continue.
- STOP and RESTART: exit for an operator, or restart on all machines, unless the write has failed.

`signals` is the process's record of deferred signals. A write of kind LAST precedes an exit.
"""

from __future__ import annotations

import logging
import math
import signal
from typing import Callable, NamedTuple, NoReturn

from .._base.messages import JOB_IS_OVER
from .._native import declarations as c
from .._native.saving import Events, SavePlan, WriteState, plan_save
from .._ranks.ranks import Ranks
from .signals import force_exit_code, is_main_thread, signals
from .writes import Operator, Save, Writes

_log = logging.getLogger("weightmesh")

_MILLISECONDS_MAX = 2**63  # stands for an infinite interval in the library's 64-bit field

MakeExit = Callable[[int], SystemExit]  # builds the exception for an exit code


class Interval(NamedTuple):
    """The time between two periodic checkpoints."""

    seconds: float
    is_chosen: bool = False  # by the user; the policy may stretch only a default interval


class Controller:
    """All `ranks` call its methods together. `interval` is None without periodic checkpoints.

    `operator` delivers the requests of `weightmesh checkpoint` and `weightmesh stop`.
    """

    def __init__(self, ranks: Ranks, operator: Operator, interval: Interval | None = None) -> None:
        self._ranks, self._operator, self._interval = ranks, operator, interval
        operator.poll_request()  # the first poll tells the daemon that this trainer takes requests
        self.writes = Writes(operator, logs_errors=ranks.rank == 0)
        self.events = Events()  # merged over all ranks by the last `decide`
        self.handled_signal = 0  # the signal for which the script's own handler has run, or 0

    def decide(
        self,
        boundary: c.Boundary,
        is_outdated: bool = False,
        at_next_save: Callable[[], bool] = lambda: False,
        **events: int,
    ) -> SavePlan:
        """Returns what to do at this boundary. All ranks get the same plan.

        `is_outdated` says that the checkpoint lacks more than recent steps, so it needs a write
        soon. at_next_save() says whether a requested stop waits for the script's own checkpoint.
        `events` are the fields of Events that only the adapter knows.

        If there is nothing to do, the ranks exchange only a single number.
        """
        state = self._describe_writes(is_outdated)  # first, because it may answer the request
        request = self._operator.poll_request()
        self.events = own = Events(
            signal=signals.received(),
            has_handler=signals.has_deferred_handler() and not self.handled_signal,
            is_interrupted=signals.is_interrupted(),
            checkpoint=bool(request.ticket),
            stop=request.stops,
            at_next_save=request.stops and at_next_save(),
            **events,
        )
        # This rank's own plan only shows whether the ranks need to compare their events.
        plan = plan_save(boundary, own, state)
        has_anything_to_do = any(own) or any(plan)
        if self._ranks.count > 1 and self._ranks.holds_on_any(has_anything_to_do):
            all_events, states = zip(*self._ranks.on_all(lambda: (own, state)))
            self.events = Events(*map(max, zip(*all_events)))  # the maximum of each field
            plan = plan_save(boundary, self.events, states[0])  # rank 0 is the one that writes
        return plan

    def write(self, plan: SavePlan, save: Save, in_background: bool = False) -> None:
        """Cancels any running write, and starts `save`. One rank may call this alone.

        A failure does not raise. It is logged, reported to the daemon, and kept in `writes.error`.
        """
        self.writes.cancel()
        # Poll again, because a stop request may have arrived during the global average. Only the
        # final write may answer a stop.
        ticket, stops = self._operator.poll_request()  # the ticket identifies the open request
        is_final = (
            plan.averages and plan.write == c.Write.LAST_WRITE and plan.sequel != c.Sequel.RESTART
        )
        if is_final or plan.sequel == c.Sequel.STOP:
            answered_ticket = None  # whichever request is open when the write ends
        elif stops:
            answered_ticket = 0  # no request, so that the stop stays open
        else:
            answered_ticket = ticket
        self.writes.start(save, answered_ticket, in_background)

    def conclude(
        self,
        sequel: c.Sequel,
        announce: Callable[[str], None],
        release: Callable[[], object] = lambda: None,
        make_exit: MakeExit = SystemExit,
    ) -> bool:
        """Waits for the write, and carries out the plan's `sequel`.

        Raises SystemExit or KeyboardInterrupt if the script must end. Otherwise returns whether the
        training loop must end or restart. Rank 0 calls announce(cause) after a successful write.
        All ranks call release() before an exit.
        """
        if sequel == c.Sequel.CONTINUE:
            return False
        self.writes.wait()
        # This is also a barrier, because torchrun ends all ranks when one has ended.
        has_saved = all(self._ranks.on_all(lambda: self.writes.error is None))
        if has_saved and self._ranks.rank == 0:
            announce(self._name_cause(sequel))
        if sequel == c.Sequel.CALL_HANDLER:
            self.handled_signal = self.events.signal
            signals.run_script_handlers()
        elif sequel == c.Sequel.INTERRUPT:
            self.events = self.events._replace(is_interrupted=False)
            signals.pass_interrupt_on()
        elif sequel == c.Sequel.EXIT or (sequel == c.Sequel.STOP and has_saved):
            try:
                signals.run_script_handlers()
            finally:
                release()
            # JOB_IS_OVER tells a supervisor not to restart the script.
            code = 128 + self.events.signal if sequel == c.Sequel.EXIT else JOB_IS_OVER
            end_script(make_exit(code))
        return sequel == c.Sequel.RETURN or (sequel == c.Sequel.RESTART and has_saved)

    def announce_resume(self, cause: str) -> None:
        """The usual `announce` for `conclude`: logs where the next start will resume."""
        if (saved := self.writes.saved) is not None:
            _log.warning("%s: the next start goes on from step %d in %s", cause, *saved)

    def _name_cause(self, sequel: c.Sequel) -> str:
        if self.events.signal:
            return signal.Signals(self.events.signal).name
        if sequel == c.Sequel.INTERRUPT:
            return "Ctrl-C"
        return "SIGUSR1" if self.events.is_time_up else "stopped by an operator"

    def _describe_writes(self, is_outdated: bool) -> WriteState:
        """The facts about this trainer's checkpoint writes that the library's policy needs."""
        writes, interval = self.writes, self._interval or Interval(math.inf)
        return WriteState(
            is_periodic=self._interval is not None,
            has_interval=interval.is_chosen,
            interval_ms=int(min(1e3 * interval.seconds, _MILLISECONDS_MAX)),
            is_outdated=is_outdated,
            is_writing=writes.is_running(),
            has_failed=writes.error is not None,
            write_ms=int(1e3 * writes.seconds),
            age_ms=round(1e3 * writes.age()),
        )


def end_script(end: SystemExit) -> NoReturn:
    """Raises `end`. Outside the main thread that would not set the exit code, so this does."""
    if not is_main_thread() and isinstance(end.code, int):
        force_exit_code(end.code)
    raise end
