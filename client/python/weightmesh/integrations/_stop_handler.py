"""Makes a framework's Trainer save and exit on signals and on commands like `weightmesh stop`.

The MeshCallbacks of Lightning and transformers use it. _lifecycle/controller.py holds the policy,
but a callback cannot save at any moment, so the work is split over the framework's hooks:

1. After each step, `decide` makes a `plan`: whether to write a checkpoint, whether to average the
   weights with the other machines first, and the *sequel*, which is what happens afterwards.
2. If the plan has a write, the framework saves in a later hook, through `save`.
3. Then `conclude` carries out the sequel: it goes on, ends the loop, or ends the script.

A write is OWN if an operator has asked for a checkpoint, and LAST if it precedes an exit. The
sequel is STOP for an operator's stop, INTERRUPT for Ctrl-C, EXIT after another signal, RETURN to
end only the loop, and CALL_HANDLER if the script has a signal handler of its own. `signals` is the
process's record of deferred signals.
"""

from __future__ import annotations

import contextlib
import logging
import sys
from pathlib import Path
from typing import Callable

from .._base.secrets import without_url_secrets
from .._lifecycle.controller import Controller, MakeExit, end_script
from .._lifecycle.signals import ENDING, signals
from .._lifecycle.writes import Operator
from .._native import declarations as c
from .._native.saving import SavePlan
from .._ranks.ranks import Ranks
from .._storage.entries import Saved
from .._storage.locations import local_locations
from . import _time_limit

_log = logging.getLogger("weightmesh")


class StopHandler:
    """Serves one training. All ranks call `decide`, `save` and `conclude` together.

    `operator` is the source of the user's commands, and is told of each checkpoint.
    """

    def __init__(self, ranks: Ranks, operator: Operator) -> None:
        self._ranks, self._controller = ranks, Controller(ranks, operator)
        self.plan = SavePlan()  # valid from the end of one step to the end of the next
        signals.hold(self, ENDING)  # from now on these signals wait for the end of a step

    @property
    def is_urgent(self) -> bool:
        """Whether SIGTERM, SIGHUP or Ctrl-C has come, which leave no time for a global average."""
        return self.plan.write == c.Write.LAST_WRITE and not self.plan.averages

    @property
    def has_run_script_handler(self) -> bool:
        """Whether the script's own signal handler has run and returned."""
        return bool(self._controller.handled_signal)

    def decide(self) -> None:
        """Sets `plan`. Call it at the end of each step."""
        signals.hold(self, ENDING)
        # The step time decides how long Ctrl-C may be deferred.
        signals.interrupt.note_step()
        # `take_signal` is true after SIGUSR1, with which Slurm announces its time limit.
        self.plan = self._controller.decide(
            c.Boundary.AFTER_STEP, is_time_up=_time_limit.take_signal()
        )
        # The deferral of Ctrl-C must not time out before `conclude`.
        signals.interrupt.is_saving = self.plan.sequel == c.Sequel.INTERRUPT

    def save(self, folder: str, save: Callable[[str], Saved]) -> None:
        """Calls save(folder). If that fails before a forced exit, it saves to a local disk."""

        def save_somewhere(_: object) -> Saved:
            try:
                return save(folder)
            except Exception as error:
                # The training goes on after these failures, so no emergency copy is needed.
                if self.plan.write == c.Write.OWN_WRITE or self.plan.sequel == c.Sequel.STOP:
                    raise
                for fallback in local_locations(Path(without_url_secrets(folder))):
                    with contextlib.suppress(Exception):
                        # The usual folder or bucket may be what keeps other users out.
                        fallback.mkdir(0o700, parents=True, exist_ok=True)
                        saved = save(str(fallback))
                        cause = without_url_secrets(str(error))
                        _log.error(
                            "the checkpoint is on the local disk, in %s: %s", fallback, cause
                        )
                        return saved
                raise

        self._controller.write(self.plan, save_somewhere)

    def conclude(self, make_exit: MakeExit | None = None) -> bool:
        """Call it after `save`. Raises if the script must end; returns whether the loop must.

        `make_exit` builds the framework's own exit exception. With it, the script exits right after
        its signal handler instead of taking one more step.
        """
        controller, sequel = self._controller, self.plan.sequel
        signals.interrupt.is_saving = False
        if sequel == c.Sequel.CALL_HANDLER and make_exit is not None:
            sequel = c.Sequel.EXIT
        ends_loop = controller.conclude(
            sequel, controller.announce_resume, make_exit=make_exit or SystemExit
        )
        if not ends_loop:
            self.plan = SavePlan()
        return ends_loop

    def is_signalled(self) -> bool:
        """Whether a signal or Ctrl-C has come, and so may be why the training is ending."""
        return signals.is_signalled() or isinstance(sys.exc_info()[1], KeyboardInterrupt)

    def may_save_at_error(self) -> bool:
        """Whether to save while an exception that a signal has caused ends the training.

        That is possible only with one rank, because the others may be anywhere.
        """
        return signals.is_signalled() and self._ranks.count == 1 and not self.is_urgent

    def leave_evaluation(self, make_exit: MakeExit = SystemExit) -> None:
        """Raises out of an evaluation after SIGTERM, because SIGKILL may come before the next step.

        The callback's exception hook then saves the checkpoint.
        """
        # If the script has a handler of its own, that decides whether the script ends.
        is_unhandled = not (signals.has_deferred_handler() or self.has_run_script_handler)
        if signals.received() and is_unhandled and self.may_save_at_error():
            signals.run_script_handlers()
            end_script(make_exit(128 + signals.received()))

    def close(self) -> None:
        signals.interrupt.is_saving = False
        signals.detach(self)

    # --- The protocol signals.Holder, through which the signal handlers call back ---

    def is_busy(self) -> bool:
        """Always, because only the framework's hooks can save, and a signal handler cannot."""
        return True

    def write_unsaved_steps(self) -> None:
        """Never called, because it is always busy."""

    def at_exit(self) -> None:
        """The framework's hooks have saved by now."""
