"""Defers SIGTERM, SIGHUP, SIGUSR1 and Ctrl-C until this process has written its checkpoints.

Anything with unsaved training registers as a Holder. While there is one, our handlers replace the
script's, and only record the signal. The holder polls `received` at its next step boundary and
saves. Then the script's handler runs, or the process ends. If no holder is training when a signal
arrives, all holders save at once.

Signal handlers belong to the process, so the single object `signals` serves all meshes.

A holder calls `hold` in each step. After a signal it saves, and calls `run_script_handlers` or
`pass_interrupt_on`. It calls `release` while it has nothing to save, and `detach` at its end.

`interrupt` has the state of Ctrl-C. `is_pending` is true from the key press until the script's
handler runs. The deferral `is_overdue` after a few step times, but never while `is_saving`. A
helper thread then sends SIGINT again, which does not count as a second key press. `has_cut_step`
says that the handler had to run in the middle of a step.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import faulthandler
import os
import signal
import sys
import threading
from types import FrameType
from typing import Callable, NoReturn, Optional, Protocol, Union
from collections.abc import Sequence

# CHECKPOINT_MARK is the name of a memory file, which the launcher looks for in /proc.
from .._base.children import CHECKPOINT_MARK
from .interrupt import Interrupt, is_in_critical_section

ENDING = signal.SIGTERM, signal.SIGHUP, signal.SIGINT
_NUMBERS = signal.SIGUSR1, *ENDING  # Slurm can send SIGUSR1 before a job's time limit
_PIPE_BYTES = 1 << 16  # enough to drain a pipe in one read

# What signal.getsignal returns: a function, SIG_DFL, SIG_IGN, or None for a handler set in C.
_Handler = Union[Callable[[int, Optional[FrameType]], object], int, None]


class Holder(Protocol):
    """Something that is training, or has steps that no checkpoint contains yet."""

    def is_busy(self) -> bool:
        """True if it cannot save right now. It must then poll `received` later."""

    def write_unsaved_steps(self) -> None:
        """Saves now. It is called only while the holder is not busy."""

    def at_exit(self) -> None:
        """The interpreter is exiting, so this is the last chance to save."""


def is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def force_exit_code(code: int) -> None:
    """Sets the process's exit code where SystemExit has no effect, as in threads and at exit.

    It registers `_exit(code)` with the C runtime, so all of Python's clean-up still runs.
    """
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(code), None)


class _Catcher:
    """Our signal handler. It remembers the handler that it has `replaced`.

    The script may keep a reference to it, to chain to it or to install it again later.
    """

    def __init__(self, replaced: _Handler) -> None:
        self.replaced = replaced

    def __call__(self, number: int, frame: FrameType | None) -> None:
        signals.handle(number, frame, self.replaced)


class HeldSignals:
    """The deferred signals of this process.

    The script's own handlers run only after the checkpoint, because they may end the process.
    Ctrl-C is tracked separately, in `interrupt`, because a script may continue after it.
    """

    def __init__(self) -> None:
        self.interrupt = Interrupt()
        self._holders: set[Holder] = set()
        self._lock = threading.RLock()
        self._last_signal = 0  # the last signal received, other than Ctrl-C; 0: none
        # By deferred signal: the script's handler that is still to run. A value that is not
        # callable means that the script has none.
        self._deferred: dict[int, _Handler] = {}
        self._script_on_interrupt: _Handler = None  # the script's handler for Ctrl-C
        self._running_handlers: set[int] = set()  # signals whose script handler is running now
        self._pipes: dict[int, tuple[int, int]] = {}  # by signal: see `_catch`
        # A memory file that tells the launcher to delay SIGKILL, because a checkpoint is due.
        self._mark_file: int | None = None
        self._is_acting = False  # `act_if_idle` is saving, and a signal must not re-enter it
        os.register_at_fork(after_in_child=self._after_fork)

    def hold(self, holder: Holder, numbers: Sequence[int] = _NUMBERS) -> None:
        """Registers `holder`, and installs our handlers for these signals.

        Call it in each step, because the script may install a handler of its own at any time.
        """
        with self._lock:
            if not self._holders:
                atexit.unregister(self._at_exit)
                atexit.register(self._at_exit)
                with contextlib.suppress(AttributeError, OSError):  # an old C library or kernel
                    self._mark_file = os.memfd_create(CHECKPOINT_MARK)
            self._holders.add(holder)
            for number in numbers:
                self._catch(number)

    def release(self, holder: Holder) -> None:
        """Unregisters `holder`. Our handlers stay installed."""
        with self._lock:
            self._holders.discard(holder)
            if not self._holders:
                self.received()  # reads the pipes before they are closed
                self._close_files()

    def detach(self, holder: Holder) -> None:
        """Unregisters `holder` for good, and delivers a deferred signal unless another is busy.

        After the last holder, it restores the script's handlers.
        """
        self.release(holder)
        try:
            self.act_if_idle()
        finally:
            self._restore()

    def received(self) -> int:
        """The number of the deferred signal, other than Ctrl-C; 0 if there is none.

        It first collects the signals that `_catch` has routed into pipes.
        """
        with self._lock:
            for number, (reader, _) in self._pipes.items():
                with contextlib.suppress(BlockingIOError):
                    os.read(reader, _PIPE_BYTES)
                    self._last_signal = number
                    self._deferred[number] = None
        return self._last_signal

    def is_interrupted(self) -> bool:
        """Whether Ctrl-C is deferred, and the caller is the main thread, which must handle it."""
        return self.interrupt.is_pending and is_main_thread()

    def is_signalled(self) -> bool:
        """Whether a signal has arrived, and so may be the cause of the present exception.

        For example, it may have killed a data loader's worker. The model is then still worth
        saving, while any other exception may have corrupted it.
        """
        return bool(self.received() or self.interrupt.is_pending or self.interrupt.has_cut_step)

    def has_deferred_handler(self) -> bool:
        """Whether `run_script_handlers` would run a handler."""
        return is_main_thread() and any(map(callable, tuple(self._deferred.values())))

    def run_script_handlers(self) -> None:
        """Runs the script's handlers for the deferred signals, if this is the main thread."""
        while self._deferred and is_main_thread():
            number, handler = self._deferred.popitem()
            try:
                self._call_handler(number, handler)
            except SystemExit as end:  # 0 would say that the job is complete
                raise SystemExit(end.code or 128 + number) from None

    def pass_interrupt_on(self, has_cut_step: bool = False) -> None:
        """Delivers a deferred Ctrl-C to the script's handler, which usually raises.

        `has_cut_step` says that this happens in the middle of a step, so no checkpoint was written.
        """
        if self.is_interrupted():
            self.interrupt.end(has_cut_step)
            if not callable(self._script_on_interrupt):
                _die_of(signal.SIGINT)
            self._call_handler(signal.SIGINT, self._script_on_interrupt)

    def act_if_idle(self) -> None:
        """If no holder is training, saves and then lets the deferred signals take effect.

        SIGUSR1 is only an advance warning, so it does not end the process here. It waits for the
        next step, and if none follows, the job is complete anyway.
        """
        if not (self._deferred or self.interrupt.is_pending) or self._is_acting:
            return
        holders = tuple(self._holders)
        if any(each.is_busy() for each in holders):
            return
        if not is_main_thread():
            # Handlers run only on the main thread, so send the signals again once nothing is held.
            if not holders:
                for number in tuple(self._deferred):
                    del self._deferred[number]
                    os.kill(os.getpid(), number)
            return
        self._is_acting = True
        try:
            with self.interrupt.saving():
                for each in holders:
                    each.write_unsaved_steps()
        finally:
            self._is_acting = False
        # Without a handler of the script, the default action ends the process.
        for number in signal.SIGTERM, signal.SIGHUP:
            if number in self._deferred and not callable(self._deferred[number]):
                _die_of(number)
        self.run_script_handlers()
        self.pass_interrupt_on()

    def handle(self, number: int, frame: FrameType | None, replaced: _Handler) -> None:
        """The body of our signal handler. `replaced` is the script's handler for that signal."""
        if number in self._running_handlers:  # the script's handler is chaining to ours
            if callable(replaced):
                replaced(number, frame)
        elif number == signal.SIGINT:
            self._handle_interrupt(frame, replaced)
        else:
            self._last_signal, self._deferred[number] = number, replaced
            # The signal may have killed a data loader's workers. PyTorch's SIGCHLD handler would
            # then raise at any line, also within the checkpoint's write, so it is turned off.
            owner = getattr(signal.getsignal(signal.SIGCHLD), "__module__", None) or ""
            if self._holders and owner.startswith("torch"):
                signal.signal(signal.SIGCHLD, _do_nothing)
            self.act_if_idle()

    def _handle_interrupt(self, frame: FrameType | None, replaced: _Handler) -> None:
        """Defers Ctrl-C, unless it is the second one or the step has taken too long."""
        interrupt, self._script_on_interrupt = self.interrupt, replaced
        is_second = interrupt.note_signal()
        if is_second:
            self.pass_interrupt_on()
            # That has delivered the first Ctrl-C. If the script's handler has returned, it gets the
            # second one too, because it may count them.
            self._call_handler(signal.SIGINT, replaced)
        elif interrupt.is_pending and not interrupt.is_saving:
            self.act_if_idle()
            # An exception within weightmesh could leave half-changed weights, or half a file.
            if interrupt.is_overdue() and not is_in_critical_section(frame):
                self.pass_interrupt_on(has_cut_step=True)

    def _call_handler(self, number: int, handler: _Handler) -> None:
        self._running_handlers.add(number)
        try:
            if callable(handler):
                handler(number, sys._getframe())
        finally:
            self._running_handlers.discard(number)

    def _restore(self) -> None:
        """Gives the signals back to the script's handlers, if no holder is left."""
        if self._holders:
            return
        self._last_signal = 0
        if not is_main_thread():  # no other thread may install handlers
            return
        for number in _NUMBERS:
            if isinstance(present := signal.getsignal(number), _Catcher):
                signal.signal(number, present.replaced or signal.SIG_DFL)

    def _catch(self, number: int) -> None:
        """Installs our handler for one signal, unless it is there already."""
        present = signal.getsignal(number)
        if isinstance(present, _Catcher) or not _may_catch(number, present):
            return
        if is_main_thread():
            signal.signal(number, _Catcher(present))
        elif number not in self._pipes and number != signal.SIGINT:
            # signal.signal works only on the main thread. faulthandler works on any: it writes a
            # traceback to our pipe, which shows `received` that the signal has come.
            self._pipes[number] = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
            faulthandler.register(number, self._pipes[number][1], all_threads=False)

    def _at_exit(self) -> None:
        for holder in tuple(self._holders):
            holder.at_exit()

    def _close_files(self) -> None:
        while self._pipes:
            number, ends = self._pipes.popitem()
            faulthandler.unregister(number)
            for end in ends:
                os.close(end)
        if self._mark_file is not None:
            os.close(self._mark_file)
            self._mark_file = None

    def _after_fork(self) -> None:
        """Resets this in a data loader's worker, which must die of SIGTERM but not of SIGUSR1."""
        was_caught = isinstance(signal.getsignal(signal.SIGUSR1), _Catcher) or bool(self._pipes)
        self._lock, self._holders, self._deferred = threading.RLock(), set(), {}
        self.interrupt = Interrupt()
        self._close_files()
        self._restore()
        if was_caught and signal.getsignal(signal.SIGUSR1) == signal.SIG_DFL:
            signal.signal(signal.SIGUSR1, _do_nothing)


def _may_catch(number: int, handler: _Handler) -> bool:
    """Whether we may replace `handler`. A signal that the script ignores stays ignored."""
    if number == signal.SIGHUP:  # a handler of the script may only reopen its log
        return bool(handler == signal.SIG_DFL)
    if number == signal.SIGINT and handler is None:  # it belongs to a program that embeds Python
        return False
    # Under torchrun the launcher has ignored SIGUSR1, not the script.
    return number == signal.SIGUSR1 or handler != signal.SIG_IGN


def _die_of(number: int) -> NoReturn:
    """Ends the process by the signal's default action."""
    signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)
    raise SystemExit(128 + number)  # a container's first process ignores that


def _do_nothing(_number: int, _frame: object) -> None:
    """Ignores a signal. Unlike SIG_IGN, this is not inherited by programs that we start."""


signals = HeldSignals()
