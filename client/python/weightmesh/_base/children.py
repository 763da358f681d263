"""Process management by /proc and prctl, so that no process outlives `weightmesh run`.

The launcher starts *trainers*, which run the user's script and may start processes of their own,
such as data loader workers. If those survived, they would keep GPUs and ports. So the launcher
adopts all orphans among its descendants, and at its end it sends them SIGTERM, and SIGKILL after a
grace period. The period is longer for a process that has a checkpoint to write.

The rest of this file reads single facts about a process from /proc/PID/stat.

The launcher calls `adopt_orphans` at its start, `reap_orphans` while it runs, and `end_children` at
its end.
"""

from __future__ import annotations

import contextlib
import ctypes
import glob
import os
import signal
import time
from pathlib import Path
from typing import Callable
from collections.abc import Collection, Iterator

GRACE_SECONDS = 5  # from SIGTERM to SIGKILL, for a process with nothing to save
# A trainer keeps a memfd of this name open while SIGTERM would make it write a checkpoint.
CHECKPOINT_MARK = "checkpoint-of-weightmesh"
CHECKPOINT_GRACE_SECONDS = 120  # the grace period of such a trainer, whose upload may be slow
# How long to wait after SIGKILL. A process that is stuck on a dead disk or GPU never ends.
_KILL_SECONDS_MAX = 30
_PAUSE_SECONDS = 0.02  # between two checks for ended children; it delays each exit
# Options of prctl(2).
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
# Indices into the result of `_fields`. proc(5) calls them ppid, pgrp, tty_nr, tpgid and starttime.
_PARENT, _GROUP, _TERMINAL, _FOREGROUND_GROUP, _START = 1, 2, 4, 5, 19
_libc = ctypes.CDLL(None)


def _prctl(option: int, value: int) -> None:
    _libc.prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0)))


def adopt_orphans() -> None:
    """Makes this process a subreaper: descendants whose parent ends become its children."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def ends_with_parent(signal_number: int, ignored: Collection[int] = ()) -> Callable[[], None]:
    """A preexec_fn for Popen, with which the child gets the signal when the calling thread ends.

    The child also starts with the signals in `ignored` ignored, and with none blocked.
    """

    def prepare() -> None:
        _prctl(_PR_SET_PDEATHSIG, signal_number)
        for number in ignored:
            signal.signal(number, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_SETMASK, [])

    return prepare


def _fields(pid: int) -> list[bytes]:
    """The fields of /proc/PID/stat, from the state on. Empty if the process has ended."""
    try:
        # The state follows the program's name, which is in parentheses and may contain anything.
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return []


def _stat_field(pid: int, field: int) -> int:
    """One numeric field of /proc/PID/stat, or 0 if the process has ended."""
    fields = _fields(pid)
    return int(fields[field]) if field < len(fields) else 0


def has_terminal(pid: int) -> bool:
    return _stat_field(pid, _TERMINAL) != 0


def started_at(pid: int) -> float:
    """The process's start time in seconds of CLOCK_BOOTTIME; 0 if it has ended."""
    return _stat_field(pid, _START) / os.sysconf("SC_CLK_TCK")


def is_stopped(pid: int) -> bool:
    """Whether the process is suspended by a signal or a debugger."""
    return _fields(pid)[:1] in ([b"T"], [b"t"])


def is_in_background(pid: int) -> bool:
    """Whether the process's terminal belongs to another shell job, as after `&` or Ctrl-Z."""
    return has_terminal(pid) and _stat_field(pid, _GROUP) != _stat_field(pid, _FOREGROUND_GROUP)


def ancestors() -> Iterator[int]:
    pid = os.getppid()
    while pid != 0:
        yield pid
        pid = _stat_field(pid, _PARENT)


def list_children(parent: int = 0) -> set[int]:
    """The direct children of `parent`, by default of this process."""
    pids = map(int, filter(str.isdigit, os.listdir("/proc")))
    return {pid for pid in pids if _stat_field(pid, _PARENT) == (parent or os.getpid())}


def is_grace_over(pid: int, seconds: float) -> bool:
    """Whether the process should get SIGKILL now, `seconds` after its SIGTERM."""
    if seconds <= GRACE_SECONDS:
        return False
    return seconds > CHECKPOINT_GRACE_SECONDS or not _has_checkpoint_to_write(pid)


def _has_checkpoint_to_write(pid: int) -> bool:
    """Whether the process, or one below it, holds the memfd CHECKPOINT_MARK open."""
    for link in glob.glob(f"/proc/{pid}/fd/*"):
        with contextlib.suppress(OSError):
            if os.readlink(link).startswith(f"/memfd:{CHECKPOINT_MARK}"):
                return True
    return any(map(_has_checkpoint_to_write, list_children(pid)))


def reap_orphans(spared: Collection[int]) -> None:
    """Collects the exit status of ended children. Those in `spared` are left to their Popen."""
    with contextlib.suppress(ChildProcessError):
        # WNOWAIT only peeks, so that the status of a spared child stays available.
        while ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            if ended.si_pid in spared:
                return
            os.waitpid(ended.si_pid, 0)


def end_children(spared: Collection[int] = ()) -> None:
    """Ends all children except `spared`, and then their children. Requires adopt_orphans()."""
    began = time.monotonic()
    last_grace = 0.0  # the last value of `waited` at which a child was within its grace period
    terminated: set[int] = set()  # these have got SIGTERM
    while children := list_children().difference(spared):
        waited = time.monotonic() - began
        overdue = {child for child in children if is_grace_over(child, waited)}
        if overdue != children:
            last_grace = waited
        if waited > last_grace + _KILL_SECONDS_MAX:
            return
        for child in children:
            with contextlib.suppress(OSError):  # such as a child of another user, by sudo
                if child in overdue:
                    os.kill(child, signal.SIGKILL)
                elif child not in terminated:
                    os.kill(child, signal.SIGTERM)
                os.waitpid(child, os.WNOHANG)
        terminated |= children
        time.sleep(_PAUSE_SECONDS)
