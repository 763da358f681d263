"""Ending: the Controller's adapter for the callbacks. The framework writes the checkpoint, in a
later hook than the one that decides on it."""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import sys
from pathlib import Path
from typing import Callable

from .._checkpoint.entries import Saved
from .._checkpoint.fallbacks import local_locations
from .._lifecycle.controller import Controller, MakeExit, end_script
from .._lifecycle.signals import ENDING, signals
from .._lifecycle.writes import Operator
from .._native.saving import Boundary, SavePlan, Sequel, WriteKind
from .._ranks.ranks import Ranks
from .._secrets import without_url_secrets
from . import _time_limit

_log = logging.getLogger("weightmesh")

RETURN_VARIABLE = "WEIGHTMESH_STOP_RETURNS"
_RETURN_ADVICE = f". The script ends here; with {RETURN_VARIABLE}=1 the training returns to it"


class StopHandler:
    """For one training. All ranks call `decide`, `save` and `conclude` together."""

    def __init__(self, ranks: Ranks, operator: Operator) -> None:
        self._ranks, self._controller = ranks, Controller(ranks, operator)
        self.plan = SavePlan()  # from the end of one step to the end of the next
        signals.hold(self, ENDING)

    @property
    def is_urgent(self) -> bool:
        """SIGTERM, SIGHUP or Ctrl-C has come. These leave no time for a consensus."""
        return self.plan.write == WriteKind.LAST and not self.plan.averages

    @property
    def has_run_script_handler(self) -> bool:
        """Its handler for a signal has run, and has returned."""
        return bool(self._controller.handled_signal)

    def decide(self) -> None:
        signals.hold(self, ENDING)
        signals.interrupt.note_step()
        self.plan = self._controller.decide(
            Boundary.AFTER_STEP, is_time_up=_time_limit.take_signal()
        )
        signals.interrupt.is_saving = self.plan.sequel == Sequel.INTERRUPT

    def save(self, folder: str, save: Callable[[str], Saved]) -> None:
        """Calls save(folder). If that fails and the script must end, a local folder stands in."""

        def save_somewhere(_: object) -> Saved:
            try:
                return save(folder)
            except Exception as error:
                if self.plan.write == WriteKind.OWN or self.plan.sequel == Sequel.STOP:
                    raise
                for fallback in local_locations(Path(without_url_secrets(folder))):
                    with contextlib.suppress(Exception):
                        saved, cause = save(str(fallback)), without_url_secrets(str(error))
                        _log.error(
                            "the checkpoint is on the local disk, in %s: %s", fallback, cause
                        )
                        return saved
                raise

        self._controller.write(self.plan, save_somewhere)

    def conclude(self, make_exit: MakeExit | None = None) -> bool:
        """Call it after `save`. Returns whether the framework's loop is to end. With `make_exit`
        the script gets no further step after its own handler."""
        controller, sequel = self._controller, self.plan.sequel
        signals.interrupt.is_saving = False
        if sequel == Sequel.STOP and os.environ.get(RETURN_VARIABLE, "") not in ("", "0"):
            sequel = Sequel.RETURN if controller.writes.error is None else sequel
        if sequel == Sequel.CALL_HANDLER and make_exit is not None:
            sequel = Sequel.EXIT
        advice = _RETURN_ADVICE if sequel == Sequel.STOP else ""
        announce = functools.partial(controller.announce_resume, advice=advice)
        ends_loop = controller.conclude(sequel, announce, make_exit=make_exit or SystemExit)
        if not ends_loop:
            self.plan = SavePlan()
        return ends_loop

    def is_signalled(self) -> bool:
        """Whether a signal ends the training between two steps."""
        return signals.is_signalled() or isinstance(sys.exc_info()[1], KeyboardInterrupt)

    def may_save_at_error(self) -> bool:
        """Whether the checkpoint for such a signal is still owed, and needs no other rank."""
        return signals.is_signalled() and self._ranks.count == 1 and not self.is_urgent

    def leave_evaluation(self, make_exit: MakeExit = SystemExit) -> None:
        """SIGKILL may come before the next step, so this raises after SIGTERM. The checkpoint then
        follows as after an error."""
        is_unhandled = not (signals.has_deferred_handler() or self.has_run_script_handler)
        if signals.received() and is_unhandled and self.may_save_at_error():
            signals.run_script_handlers()
            end_script(make_exit(128 + signals.received()))

    def close(self) -> None:
        signals.interrupt.is_saving = False
        signals.detach(self)

    # --- as a holder of signals ---

    def is_busy(self) -> bool:
        return True

    def write_unsaved_steps(self) -> None:
        """Never called, because it is always busy."""

    def at_exit(self) -> None:
        """The framework's hooks have saved by now."""
