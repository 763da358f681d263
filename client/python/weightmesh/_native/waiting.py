"""What a call does while it waits for others: it tells the user, and it heeds Ctrl-C."""
from __future__ import annotations

import ctypes
import threading
import time
from typing import Callable

# The module `signal` only adds enums to this one, and that costs more than the calls themselves.
import _signal as signal

from . import declarations as c
from .wait_line import WaitLine

_SIGNALS = (signal.SIGINT, signal.SIGTERM)


class Waiting:
    """`with waiting:` surrounds a call of the library; `callback` is its options.progress,
    and the other callbacks are its options.prepare_join, open_state and touch.

    Python runs signal handlers only between its own instructions, and an exception cannot pass
    through the library. So signals are noted during the call, which ends its wait, and get to their
    handlers after it. So does an exception of a callback. The blocks may be nested.
    """

    def __init__(self):
        self.ends_wait: Callable[[], bool] = bool
        self.prepare_join = lambda blob: True
        self.open_state = lambda sends, address: False
        self.state_callback = c.OPEN_STATE(self._open_state)
        self.touch = lambda first, count, writes: None
        self.touch_callback = c.TOUCH(self._touch)
        self.callback = c.PROGRESS(self._progress)
        self.join_callback = c.PREPARE_JOIN(self._prepare_join)
        self._error = None
        self._received = []
        self._handlers = {}
        self._depth = 0
        self._began = 0.0
        self._line = WaitLine()
        self.note_round = self._line.note_round

    def __enter__(self):
        self._depth += 1
        if self._depth > 1:
            return self
        self._received = []
        self._handlers = {}
        self._began = time.monotonic()
        if threading.current_thread() is threading.main_thread():
            for number in _SIGNALS:
                handler = signal.getsignal(number)
                if callable(handler):
                    self._handlers[number] = handler
                    signal.signal(number, self._note)
        return self

    def __exit__(self, *unused):
        self._depth -= 1
        for number, handler in () if self._depth else self._handlers.items():
            if signal.getsignal(number) == self._note:  # a handler may have set another one
                signal.signal(number, handler)
        self.deliver()

    def deliver(self):
        """The library does not wait any more: runs the handlers, and raises a callback's error."""
        self._line.end()
        received, self._received = self._received, []
        error, self._error = self._error, None
        for number, frame in received:
            self._handlers[number](number, frame)
        if error is not None:
            raise error

    def _note(self, number, frame):
        self._received.append((number, frame))

    def _progress(self, message, _context):
        if self.guarded(self.ends_wait):
            return 1
        self._line.show(message.decode(errors="replace"), time.monotonic() - self._began)
        return 1 if self._received or self._error else 0

    def _touch(self, first, count, writes, _context):
        self.guarded(self.touch, first, count, bool(writes))

    def _prepare_join(self, blob, size, _context):
        return self._error is not None or not self.guarded(self.prepare_join, ctypes.string_at(blob, size))

    def _open_state(self, sends, address, _context):
        return not self.guarded(self.open_state, bool(sends), address)

    def guarded(self, callback, *arguments):
        """Calls it. Its exception is raised when the library has returned."""
        try:
            return callback(*arguments)
        except Exception as error:
            self._error = error
