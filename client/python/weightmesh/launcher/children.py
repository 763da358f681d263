"""Process management by /proc and prctl, so that no process outlives the launch.

That includes the processes that a trainer has started, such as data loader workers. They get
SIGTERM, and SIGKILL after a grace period. The period is longer while one is writing a checkpoint.
"""

from __future__ import annotations

import contextlib
import ctypes
import glob
import os
import signal
import time
from pathlib import Path
from typing import Callable, Collection, Iterator

GRACE_SECONDS = 5  # from SIGTERM to SIGKILL, for a process with nothing to save
# A trainer keeps a memfd of this name open while SIGTERM would make it write a checkpoint.
CHECKPOINT_MARK = "checkpoint-of-weightmesh"
CHECKPOINT_GRACE_SECONDS = 120  # the same for such a trainer, whose upload may be slow
# How long to wait after SIGKILL. A process that is stuck on a dead disk or GPU never ends.
_KILL_SECONDS_MAX = 30
_PAUSE_SECONDS = 0.02  # between two checks for ended children; it delays each exit
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
# Indices into the result of `_fields`.
_PARENT, _GROUP, _TERMINAL, _FOREGROUND_GROUP, _START = 1, 2, 4, 5, 19
_libc = ctypes.CDLL(None)


def _prctl(option: int, value: int) -> None:
    _libc.prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0)))


def adopt_orphans() -> None:
    """Makes this process a subreaper: descendants whose parent ends become its children."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def ends_with_parent(signal_number: int, ignored: Collection[int] = ()) -> Callable[[], None]:
    """For Popen's preexec_fn: the child gets the signal when the calling thread ends."""

    def prepare() -> None:
        _prctl(_PR_SET_PDEATHSIG, signal_number)
        for number in ignored:
            signal.signal(number, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_SETMASK, [])

    return prepare


def _fields(pid: int) -> list[bytes]:
    """The fields of /proc/PID/stat, from the state on. Empty if the process has ended."""
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return []


def _status(pid: int, field: int) -> int:
    fields = _fields(pid)
    return int(fields[field]) if field < len(fields) else 0


def has_terminal(pid: int) -> bool:
    return _status(pid, _TERMINAL) != 0


def started_at(pid: int) -> float:
    """The process's start time in seconds of CLOCK_BOOTTIME; 0 if it has ended."""
    return _status(pid, _START) / os.sysconf("SC_CLK_TCK")


def is_stopped(pid: int) -> bool:
    """Whether the process is suspended by a signal or a debugger."""
    return _fields(pid)[:1] in ([b"T"], [b"t"])


def is_in_background(pid: int) -> bool:
    """Whether its terminal belongs to another job, as after `&` or Ctrl-Z."""
    return has_terminal(pid) and _status(pid, _GROUP) != _status(pid, _FOREGROUND_GROUP)


def ancestors() -> Iterator[int]:
    pid = os.getppid()
    while pid != 0:
        yield pid
        pid = _status(pid, _PARENT)


def list_children(parent: int = 0) -> set[int]:
    """The direct children of `parent`, by default of this process."""
    pids = map(int, filter(str.isdigit, os.listdir("/proc")))
    return {pid for pid in pids if _status(pid, _PARENT) == (parent or os.getpid())}


def is_grace_over(pid: int, seconds: float) -> bool:
    """Whether the process should get SIGKILL now, `seconds` after its SIGTERM."""
    return seconds > GRACE_SECONDS and (seconds > CHECKPOINT_GRACE_SECONDS or not _saves(pid))


def _saves(pid: int) -> bool:
    """Whether the process, or one below it, has a checkpoint to write."""
    for link in glob.glob(f"/proc/{pid}/fd/*"):
        with contextlib.suppress(OSError):
            if os.readlink(link).startswith(f"/memfd:{CHECKPOINT_MARK}"):
                return True
    return any(map(_saves, list_children(pid)))


def reap_orphans(spared: Collection[int]) -> None:
    """Collects the exit status of ended children. Those in `spared` are left to their Popen."""
    with contextlib.suppress(ChildProcessError):
        while ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            if ended.si_pid in spared:
                return
            os.waitpid(ended.si_pid, 0)


def end_children(spared: Collection[int] = ()) -> None:
    """Ends all children except `spared`, and then their children. Requires adopt_orphans()."""
    began, spared_until = time.monotonic(), 0.0
    warned: set[int] = set()
    while children := list_children().difference(spared):
        waited = time.monotonic() - began
        overdue = {child for child in children if is_grace_over(child, waited)}
        spared_until = spared_until if overdue == children else waited
        if waited > spared_until + _KILL_SECONDS_MAX:
            return
        for child in children:
            with contextlib.suppress(OSError):  # such as a child of another user, by sudo
                if child in overdue or child not in warned:
                    os.kill(child, signal.SIGKILL if child in overdue else signal.SIGTERM)
                os.waitpid(child, os.WNOHANG)
        warned |= children
        time.sleep(_PAUSE_SECONDS)
