"""What a call does while it waits for others: it tells the user, and it heeds Ctrl-C."""
from __future__ import annotations

import ctypes
import threading
import time

# The module `signal` only adds enums to this one, and that costs more than the calls themselves.
import _signal as signal

from . import library as _library
from .wait_line import WaitLine

_SIGNALS = (signal.SIGINT, signal.SIGTERM)


class Waiting:
    """`with waiting:` surrounds a call of the library; `callback` is its options.progress,
    `join_callback` its options.prepare_join, and `touch_callback` its options.touch.

    Python runs signal handlers only between its own instructions, and an exception cannot pass
    through the library. So signals are noted during the call, which ends its wait, and get to their
    handlers after it. So does an exception of `prepare_join` or `touch`.
    """

    def __init__(self):
        self.prepare_join = lambda blob: True
        self.touch = lambda first, count, writes: None
        self.touch_callback = _library.TOUCH(self._touch)
        self.callback = _library.PROGRESS(self._progress)
        self.join_callback = _library.PREPARE_JOIN(self._prepare_join)
        self._error = None
        self._received = []
        self._handlers = {}
        self._began = 0.0
        self._line = WaitLine()
        self.note_round = self._line.note_round

    def __enter__(self):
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
        self._line.end()
        for number, handler in self._handlers.items():
            signal.signal(number, handler)
        received, self._received = self._received, []
        error, self._error = self._error, None
        for number, frame in received:
            self._handlers[number](number, frame)
        if error is not None:
            raise error

    def _note(self, number, frame):
        self._received.append((number, frame))

    def _progress(self, message, _context):
        self._line.show(message.decode(errors="replace"), time.monotonic() - self._began)
        return 1 if self._received or self._error else 0

    def _touch(self, first, count, writes, _context):
        try:
            self.touch(first, count, bool(writes))
        except Exception as error:
            self._error = error

    def _prepare_join(self, blob, size, _context):
        try:
            return 0 if self._error is None and self.prepare_join(ctypes.string_at(blob, size)) else 1
        except Exception as error:
            self._error = error
            return 1
