"""Controller: the one place that finds out whether a trainer saves or ends, and that ends it.

It collects signals and requests, agrees on them among the ranks, and asks the library's policy
(saving.h). An *adapter* says where a step ends, and how to average and save. There are three:
`checkpointer` for the loops of a Mesh, `integrations/_stop_handler` for the callbacks, and
`ddp/ending`.
At each boundary an adapter calls `decide`, and then, as the plan says, `write` and `conclude`.
"""

from __future__ import annotations

import logging
import math
import signal
from typing import Callable, NamedTuple, NoReturn

from .._native.saving import Boundary, Events, SavePlan, Sequel, WriteKind, WriteState, plan_save
from .._ranks.ranks import Ranks
from ..launcher.messages import JOB_IS_OVER
from .signals import force_exit_code, is_main_thread, signals
from .writes import Operator, Save, Writes

_log = logging.getLogger("weightmesh")

_MILLISECONDS_MAX = 2**63

MakeExit = Callable[[int], SystemExit]


class Interval(NamedTuple):
    """Between two periodic writes."""

    seconds: float
    is_chosen: bool = False  # by the user


class Controller:
    """All `ranks` call its methods together. `interval` is None without periodic writes."""

    def __init__(self, ranks: Ranks, operator: Operator, interval: Interval | None = None) -> None:
        self._ranks, self._operator, self._interval = ranks, operator, interval
        operator.poll_request()  # from now on operators may ask
        self.writes = Writes(operator, logs_errors=ranks.rank == 0)
        self.events = Events()  # of all ranks, as of the last decision
        self.handled_signal = 0  # the script's own handler has run for it

    def decide(
        self,
        boundary: Boundary,
        is_outdated: bool = False,
        at_next_save: Callable[[], bool] = bool,
        **events: int,
    ) -> SavePlan:
        """`events` are those Events that only the adapter knows. If there is nothing to do, the
        ranks exchange a single number."""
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
        plan = plan_save(boundary, own, state)
        if self._ranks.holds_on_any(any(own) or any(plan)):
            all_events, states = zip(*self._ranks.on_all(lambda: (own, state)))
            self.events = Events(*map(max, zip(*all_events)))
            plan = plan_save(boundary, self.events, states[0])
        return plan

    def write(self, plan: SavePlan, save: Save, in_background: bool = False) -> None:
        """A failure is logged and reported, and stays in `writes.error`. One rank may call this
        alone."""
        self.writes.cancel()
        # A stop may have reached this daemon only during the average. No other write answers it.
        ticket, stops = self._operator.poll_request()
        is_final = plan.averages and plan.write == WriteKind.LAST and plan.sequel != Sequel.RESTART
        answers_all = is_final or plan.sequel == Sequel.STOP
        self.writes.start(save, None if answers_all else ticket * (not stops), in_background)

    def conclude(
        self,
        sequel: Sequel,
        announce: Callable[[str], None],
        release: Callable[[], object] = bool,
        make_exit: MakeExit = SystemExit,
    ) -> bool:
        """Raises if the script is to end. Otherwise returns whether its loop is to end, or to
        restart. announce(cause) follows a successful write, and release() precedes an exit."""
        if sequel == Sequel.CONTINUE:
            return False
        self.writes.wait()
        # This is also a barrier, because torchrun ends all ranks when one has ended.
        has_saved = all(self._ranks.on_all(lambda: self.writes.error is None))
        if has_saved and self._ranks.rank == 0:
            announce(self._name_cause(sequel))
        if sequel == Sequel.CALL_HANDLER:
            self.handled_signal = self.events.signal
            signals.run_script_handlers()
        elif sequel == Sequel.INTERRUPT:
            self.events = self.events._replace(is_interrupted=False)
            signals.pass_interrupt_on()
        elif sequel == Sequel.EXIT or (sequel == Sequel.STOP and has_saved):
            try:
                signals.run_script_handlers()
            finally:
                release()
            end_script(
                make_exit(128 + self.events.signal if sequel == Sequel.EXIT else JOB_IS_OVER)
            )
        return sequel == Sequel.RETURN or (sequel == Sequel.RESTART and has_saved)

    def announce_resume(self, cause: str, advice: str = "") -> None:
        """The usual `announce`."""
        if (saved := self.writes.saved) is not None:
            _log.warning("%s: the next start goes on from step %d in %s%s", cause, *saved, advice)

    def _name_cause(self, sequel: Sequel) -> str:
        if self.events.signal:
            return signal.Signals(self.events.signal).name
        if sequel == Sequel.INTERRUPT:
            return "Ctrl-C"
        return "SIGUSR1" if self.events.is_time_up else "stopped by an operator"

    def _describe_writes(self, is_outdated: bool) -> WriteState:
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
    if not is_main_thread() and isinstance(end.code, int):
        force_exit_code(end.code)
    raise end
