"""Holds the signals that end a training back until the checkpoints of this process are written.

Handlers belong to the process, so there is one object, `signals`, for all of its meshes.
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
from typing import Any, NoReturn, Protocol, Sequence

from ..launcher.children import CHECKPOINT_MARK
from .interrupt import Interrupt, is_in_critical_section

ENDING = signal.SIGTERM, signal.SIGHUP, signal.SIGINT
_NUMBERS = signal.SIGUSR1, *ENDING
_PIPE_BYTES = 1 << 16


class Holder(Protocol):
    """It trains, or has steps that no checkpoint holds."""

    def is_busy(self) -> bool:
        """True: it cannot write now, and will ask for `received` later."""

    def write_unsaved_steps(self) -> None: ...

    def at_exit(self) -> None: ...


def is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def force_exit_code(code: int) -> None:
    """For where SystemExit has no effect. The code applies after all of Python's clean-up."""
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(code), None)


class _Catcher:
    """A handler of `signals`. The script may keep it, to call it or to install it again."""

    def __init__(self, replaced: Any) -> None:
        self.replaced = replaced

    def __call__(self, number: int, frame: Any) -> None:
        signals.handle(number, frame, self.replaced)


class HeldSignals:
    """A script's own handlers run after the checkpoint, because they may end the process.

    Ctrl-C is apart from the other signals, in `interrupt`, because the script may go on after it.
    """

    def __init__(self) -> None:
        self.interrupt = Interrupt()
        self._holders: set[Holder] = set()
        self._lock = threading.RLock()
        self._number = 0
        self._held: dict[int, Any] = {}  # the script's handlers that have yet to run
        self._on_interrupt: Any = None  # the same for `interrupt`
        self._running_handlers: set[int] = set()  # the script's handlers are running for these
        self._pipes: dict[int, tuple[int, int]] = {}
        self._mark: int | None = None
        self._is_acting = False
        os.register_at_fork(after_in_child=self._after_fork)

    def hold(self, holder: Holder, numbers: Sequence[int] = _NUMBERS) -> None:
        """Call it in each step, because the script may install a handler at any time."""
        with self._lock:
            if not self._holders:
                atexit.unregister(self._at_exit)
                atexit.register(self._at_exit)
                with contextlib.suppress(AttributeError, OSError):  # an old C library or kernel
                    self._mark = os.memfd_create(CHECKPOINT_MARK)
            self._holders.add(holder)
            for number in numbers:
                self._catch(number)

    def release(self, holder: Holder) -> None:
        with self._lock:
            self._holders.discard(holder)
            if not self._holders:
                self.received()
                self._close_files()

    def detach(self, holder: Holder) -> None:
        """The holder has ended. A signal that waits has its effect, unless another one is busy."""
        self.release(holder)
        try:
            self.act_if_idle()
        finally:
            self._restore()

    def received(self) -> int:
        """The signal other than Ctrl-C that has come; 0: none."""
        with self._lock:
            for number, (reader, _) in self._pipes.items():
                with contextlib.suppress(BlockingIOError):
                    os.read(reader, _PIPE_BYTES)
                    self._number = number
                    self._held[number] = None
        return self._number

    def is_interrupted(self) -> bool:
        """Whether Ctrl-C waits for a checkpoint of this thread."""
        return self.interrupt.is_pending and is_main_thread()

    def is_signalled(self) -> bool:
        """Whether a signal may have caused the present exception, as by killing a data loader's
        worker. Any other exception may have spoiled the model."""
        return bool(self.received() or self.interrupt.is_pending or self.interrupt.has_cut_step)

    def has_deferred_handler(self) -> bool:
        """Whether `run_script_handlers` would run a handler."""
        return is_main_thread() and any(map(callable, tuple(self._held.values())))

    def run_script_handlers(self) -> None:
        while self._held and is_main_thread():
            number, handler = self._held.popitem()
            try:
                self._call_handler(number, handler)
            except SystemExit as end:  # 0 would say that the job is complete
                raise SystemExit(end.code or 128 + number) from None

    def pass_interrupt_on(self, has_cut_step: bool = False) -> None:
        """Runs the script's handler if Ctrl-C waits. By default that raises KeyboardInterrupt."""
        if self.is_interrupted():
            self.interrupt.end(has_cut_step)
            if not callable(self._on_interrupt):
                _die_of(signal.SIGINT)
            self._call_handler(signal.SIGINT, self._on_interrupt)

    def act_if_idle(self) -> None:
        """Outside the training a signal has its usual effect. SIGUSR1 only warns, so it waits for
        the next step: if none comes, the job is complete."""
        if not (self._held or self.interrupt.is_pending) or self._is_acting:
            return
        holders = tuple(self._holders)
        if any(each.is_busy() for each in holders):
            return
        if not is_main_thread():
            for number in () if holders else tuple(self._held):
                del self._held[number]
                os.kill(os.getpid(), number)
            return
        self._is_acting = True
        try:
            with self.interrupt.saving():
                for each in holders:
                    each.write_unsaved_steps()
        finally:
            self._is_acting = False
        for number in signal.SIGTERM, signal.SIGHUP:
            if number in self._held and not callable(self._held[number]):
                _die_of(number)
        self.run_script_handlers()
        self.pass_interrupt_on()

    def handle(self, number: int, frame: Any, replaced: Any) -> None:
        """For a _Catcher."""
        if (
            number in self._running_handlers
        ):  # a script's handler may call the one that it has replaced
            if callable(replaced):
                replaced(number, frame)
        elif number == signal.SIGINT:
            self._handle_interrupt(frame, replaced)
        else:
            self._number, self._held[number] = number, replaced
            # The signal may have killed a data loader's workers. PyTorch would raise that anywhere.
            owner = getattr(signal.getsignal(signal.SIGCHLD), "__module__", None) or ""
            if self._holders and owner.startswith("torch"):
                signal.signal(signal.SIGCHLD, _do_nothing)
            self.act_if_idle()

    def _handle_interrupt(self, frame: Any, replaced: Any) -> None:
        interrupt, self._on_interrupt = self.interrupt, replaced
        if interrupt.note_signal():
            self.pass_interrupt_on()
            self._call_handler(
                signal.SIGINT, replaced
            )  # a handler that has returned may count the signals
        elif interrupt.is_pending and not interrupt.is_saving:
            self.act_if_idle()
            if interrupt.is_overdue() and not is_in_critical_section(frame):
                self.pass_interrupt_on(has_cut_step=True)

    def _call_handler(self, number: int, handler: Any) -> None:
        self._running_handlers.add(number)
        try:
            if callable(handler):
                handler(number, sys._getframe())
        finally:
            self._running_handlers.discard(number)

    def _restore(self) -> None:
        if self._holders:
            return
        self._number = 0
        for number in _NUMBERS if is_main_thread() else ():
            if isinstance(present := signal.getsignal(number), _Catcher):
                signal.signal(number, present.replaced or signal.SIG_DFL)

    def _catch(self, number: int) -> None:
        present = signal.getsignal(number)
        if isinstance(present, _Catcher) or not _may_catch(number, present):
            return
        if is_main_thread():
            signal.signal(number, _Catcher(present))
        elif number not in self._pipes and number != signal.SIGINT:
            # Only faulthandler can catch a signal for another thread. Its text shows that one came.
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
        if self._mark is not None:
            os.close(self._mark)
            self._mark = None

    def _after_fork(self) -> None:
        """A worker must end by SIGTERM, and outlast Slurm's warning."""
        was_caught = isinstance(signal.getsignal(signal.SIGUSR1), _Catcher) or bool(self._pipes)
        self._lock, self._holders, self._held = threading.RLock(), set(), {}
        self.interrupt = Interrupt()
        self._close_files()
        self._restore()
        if was_caught and signal.getsignal(signal.SIGUSR1) == signal.SIG_DFL:
            signal.signal(signal.SIGUSR1, _do_nothing)


def _may_catch(number: int, handler: Any) -> bool:
    if number == signal.SIGHUP:  # a handler of the script may only reopen its log
        return bool(handler == signal.SIG_DFL)
    if number == signal.SIGINT and handler is None:  # a program that embeds Python has it
        return False
    # Under torchrun the launcher has ignored SIGUSR1, not the script.
    return number == signal.SIGUSR1 or handler != signal.SIG_IGN


def _die_of(number: int) -> NoReturn:
    signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)
    raise SystemExit(128 + number)  # a container's first process ignores that


def _do_nothing(_number: int, _frame: object) -> None:
    """Unlike SIG_IGN, other programs do not inherit it."""


signals = HeldSignals()
