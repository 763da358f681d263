"""Holds SIGTERM and SIGUSR1 back until the checkpoints of this process are written.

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
from typing import Any, Protocol

from ..launcher.children import CHECKPOINT_MARK

_NUMBERS = signal.SIGUSR1, signal.SIGTERM
_HANDLERS_MAX = 8  # of the script, for one signal
_PIPE_BYTES = 1 << 16


class Holder(Protocol):
    """It trains, or has steps that no checkpoint holds."""

    def is_busy(self) -> bool:
        """True: it cannot write now, and will ask for `received` later."""

    def write_rest(self) -> None: ...

    def at_exit(self) -> None: ...


def is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def force_exit_code(code: int) -> None:
    """For where SystemExit has no effect. The code applies after all of Python's clean-up."""
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(code), None)


class HeldSignals:
    """A script's own handlers run after the checkpoint, because they may end the process."""

    def __init__(self) -> None:
        self._holders: set[Holder] = set()
        self._lock = threading.RLock()
        self._number = 0
        self._held: set[int] = set()  # the script's handlers have not run for these
        self._replaced: dict[int, list[Any]] = {}  # the script's handlers, the newest last
        self._chain: dict[int, list[Any]] = {}  # while one of those runs: the earlier ones
        self._pipes: dict[int, tuple[int, int]] = {}
        self._mark: int | None = None
        self._is_acting = False
        os.register_at_fork(after_in_child=self._after_fork)

    def hold(self, holder: Holder) -> None:
        """Call it in each step, because the script may install a handler at any time."""
        with self._lock:
            if not self._holders:
                atexit.unregister(self._at_exit)
                atexit.register(self._at_exit)
                with contextlib.suppress(AttributeError, OSError):  # an old C library or kernel
                    self._mark = os.memfd_create(CHECKPOINT_MARK)
            self._holders.add(holder)
            for number in _NUMBERS:
                self._catch(number)

    def release(self, holder: Holder) -> None:
        with self._lock:
            self._holders.discard(holder)
            if not self._holders:
                self.received()
                self._close_files()

    def received(self) -> int:
        """The signal that has come; 0: none."""
        with self._lock:
            for number, (reader, _) in self._pipes.items():
                with contextlib.suppress(BlockingIOError):
                    os.read(reader, _PIPE_BYTES)
                    self._number = number
                    self._held.add(number)
        return self._number

    def script_awaits(self) -> bool:
        """Whether `tell_script` would run a handler."""
        return is_main_thread() and any(map(self._has_handler, tuple(self._held)))

    def tell_script(self) -> None:
        while self._held and is_main_thread():
            number = self._held.pop()
            self._chain[number] = list(self._replaced.get(number, ()))
            try:
                self._handle(number, sys._getframe())
            except SystemExit as end:  # 0 would say that the job is complete
                raise SystemExit(end.code or 128 + number) from None
            finally:
                self._chain.pop(number, None)

    def act_if_idle(self) -> None:
        """Outside the training SIGTERM has its usual effect. SIGUSR1 only warns, so it waits for
        the next step: if none comes, the job is complete."""
        holders = tuple(self._holders)
        if not self._held or self._is_acting or any(each.is_busy() for each in holders):
            return
        if not is_main_thread():
            for number in () if holders else tuple(self._held):
                self._held.discard(number)
                os.kill(os.getpid(), number)
            return
        self._is_acting = True
        try:
            for each in holders:
                each.write_rest()
        finally:
            self._is_acting = False
        if signal.SIGTERM in self._held and not self._has_handler(signal.SIGTERM):
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            os.kill(os.getpid(), signal.SIGTERM)
            raise SystemExit(128 + signal.SIGTERM)  # a container's first process ignores that
        self.tell_script()

    def restore(self) -> None:
        """Gives the signals back to the script, unless another mesh holds them."""
        if self._holders:
            return
        self._number = 0
        while self._replaced and is_main_thread():
            number, handlers = self._replaced.popitem()
            if signal.getsignal(number) == self._handle:
                signal.signal(number, handlers[-1] or signal.SIG_DFL)

    def _catch(self, number: int) -> None:
        present = signal.getsignal(number)
        # Under torchrun the launcher has ignored SIGUSR1, not the script.
        if present == self._handle or (number, present) == (signal.SIGTERM, signal.SIG_IGN):
            return
        if is_main_thread():
            self._replaced[number] = [*self._replaced.get(number, ()), present][-_HANDLERS_MAX:]
            signal.signal(number, self._handle)
        elif number not in self._pipes:
            # Only faulthandler can catch a signal for another thread. Its text shows that one came.
            self._pipes[number] = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
            faulthandler.register(number, self._pipes[number][1], all_threads=False)

    def _has_handler(self, number: int) -> bool:
        return callable(self._replaced.get(number, [None])[-1])

    def _handle(self, number: int, frame: Any) -> None:
        if number in self._chain:  # a script's handler may call the one that it has replaced
            if self._chain[number] and callable(handler := self._chain[number].pop()):
                handler(number, frame)
            return
        self._number = number
        self._held.add(number)
        # The signal may have killed a data loader's workers. PyTorch would raise that anywhere.
        owner = getattr(signal.getsignal(signal.SIGCHLD), "__module__", None) or ""
        if self._holders and owner.startswith("torch"):
            signal.signal(signal.SIGCHLD, _do_nothing)
        self.act_if_idle()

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
        was_caught = bool(self._replaced or self._pipes)
        self._lock, self._holders, self._held = threading.RLock(), set(), set()
        self._close_files()
        self.restore()
        if was_caught and signal.getsignal(signal.SIGUSR1) == signal.SIG_DFL:
            signal.signal(signal.SIGUSR1, _do_nothing)


def _do_nothing(_number: int, _frame: object) -> None:
    """Unlike SIG_IGN, other programs do not inherit it."""


signals = HeldSignals()
