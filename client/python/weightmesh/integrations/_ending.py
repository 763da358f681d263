"""Ending: holds SIGTERM, SIGHUP and Ctrl-C back until the framework has saved, and then ends."""

from __future__ import annotations

import logging
import signal
import sys
from typing import Callable, NoReturn

from .._checkpoint.signals import ENDING, force_exit_code, is_main_thread, signals
from .._ranks.ranks import Ranks

_log = logging.getLogger("weightmesh")


class Ending:
    """A holder of `signals`, for one training. All ranks call `take` and `act` together."""

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        # Of any rank, from the end of one step to the end of the next.
        self.number, self.is_interrupted = 0, False
        self.has_told_script = False  # its handler for `number` has run, and has returned
        signals.hold(self, ENDING)

    def look(self) -> bool:
        """Call it in each step. Returns whether this rank has a signal."""
        signals.hold(self, ENDING)
        signals.interrupt.note_step()
        self.number, self.is_interrupted = 0, False
        return bool(signals.received()) or signals.is_interrupted()

    def take(self) -> None:
        own = signals.received(), signals.is_interrupted()
        numbers, interrupts = zip(*self._ranks.on_all(lambda: own))
        self.number, self.is_interrupted = max(numbers), any(interrupts)
        signals.interrupt.is_saving = self.is_interrupted

    def is_cause(self) -> bool:
        """Whether a signal ends the training between two looks."""
        return signals.is_cause() or isinstance(sys.exc_info()[1], KeyboardInterrupt)

    def may_save_at_error(self) -> bool:
        """Whether the checkpoint for such a signal is still owed, and needs no other rank."""
        is_taken = self.number or self.is_interrupted
        return signals.is_cause() and self._ranks.count == 1 and not is_taken

    def act(self, step: int, path: str, make_exit: Callable[[int], SystemExit] | None) -> None:
        """The checkpoint at `path` is complete. Returns if a handler of the script does. After
        SIGTERM the script then gets one more step, unless there is `make_exit`."""
        signals.interrupt.is_saving = False
        has_handler = any(self._ranks.on_all(signals.script_awaits))
        cause = signal.Signals(self.number).name if self.number else "Ctrl-C"
        if self._ranks.rank == 0:
            _log.warning("%s in step %d: the next start goes on from %s", cause, step, path)
        if not self.number:
            return signals.pass_interrupt_on()
        signals.tell_script()
        self.has_told_script = has_handler
        if make_exit is not None or not has_handler:
            end_script((make_exit or SystemExit)(128 + self.number))

    def leave_evaluation(self, make_exit: Callable[[int], SystemExit] = SystemExit) -> None:
        """SIGKILL may come before the next step, so this raises after SIGTERM. The checkpoint then
        follows as after an error."""
        is_unhandled = not (signals.script_awaits() or self.has_told_script)
        if signals.received() and is_unhandled and self.may_save_at_error():
            signals.tell_script()
            end_script(make_exit(128 + signals.received()))

    def close(self) -> None:
        signals.interrupt.is_saving = False
        signals.give_back(self)

    def is_busy(self) -> bool:
        return True

    def write_rest(self) -> None:
        """Never called, because it is always busy."""

    def at_exit(self) -> None:
        """The framework's hooks have saved by now."""


def end_script(end: SystemExit) -> NoReturn:
    if not is_main_thread() and isinstance(end.code, int):
        force_exit_code(end.code)
    raise end
