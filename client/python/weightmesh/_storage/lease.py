"""A lease that lets one replica at a time write a checkpoint that several replicas share.

The holder keeps a small lease file next to the checkpoint, and rewrites it as a heartbeat. Machines
whose disks merely have the same path therefore each get their own lease. A lease needs no file
locks, so it also works in a bucket. It *lapses*, and another replica takes it, if its holder has
died or has stopped its heartbeat.

The lease is an optimization, not a guarantee. Two holders only waste one write, while no holder
would lose a model. So whenever the state is unclear, the lease is granted.

A *replica* is one of the copies of a model that train together in a *run*, usually one per machine.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import secrets
import threading
import time
from typing import Callable

from .._base.folder import machine
from .draft import make_folders
from .locations import Location
from .url import Url

# The heartbeat interval. Each beat costs a read and a write, which a bucket bills as requests.
_BEAT_SECONDS = 2.0
# A holder whose file has not changed for this long has died or hangs. Five missed beats tolerate a
# slow store; a longer time would delay a last checkpoint after the holder's death.
_SILENT_SECONDS = 10.0
_DISK_POLL_SECONDS, _URL_POLL_SECONDS = 0.02, 0.25  # a bucket is polled less often
# After waiting for this many other holders a replica takes the lease, so that it cannot starve.
_HOLDERS_MAX = 16


class Lease:
    """The lease for one write. One thread at a time uses it, but any thread may call `cancel`.

    The lease file has four words: a random name of this object, the holder's system, its process
    id, and a heartbeat counter.
    """

    def __init__(self, location: Location, purpose: str = "writer") -> None:
        self._file = location.with_name(f".{location.name}.{purpose}")
        self._poll_seconds = _URL_POLL_SECONDS if isinstance(location, Url) else _DISK_POLL_SECONDS
        self._name, self._process = secrets.token_hex(8).encode(), os.getpid()
        self._counts = itertools.count()
        self._cancelled = threading.Event()
        self._has_claimed = False  # we may have written the file, so `close` must check it
        self._heartbeat: threading.Thread | None = None

    def wait(
        self,
        is_needless: Callable[[], bool] = lambda: False,
        on_wait: Callable[[], object] = lambda: None,
    ) -> bool:
        """Blocks until this object holds the lease, and returns True. Call `keep` next.

        Returns False instead after `cancel`, or once is_needless() is true. That function is called
        at the start and whenever the holder changes. on_wait() is called before each sleep.
        """
        seen, seen_at = None, time.monotonic()
        holders: set[bytes] = set()  # the names of those for which we have waited
        with contextlib.suppress(OSError):  # the write itself will show what is wrong
            while not self._is_own(content := self._read()):
                if content != seen:
                    # The file has changed between two reads, so its holder is alive.
                    if seen and content:
                        self._on_heartbeat_seen()
                    seen, seen_at = content, time.monotonic()
                holder, _, _ = (content or b"").partition(b" ")
                has_changed_hands = content is None or holder not in holders
                if self._cancelled.is_set() or (has_changed_hands and is_needless()):
                    return False
                holders.add(holder)
                is_silent = time.monotonic() > seen_at + _SILENT_SECONDS
                is_lapsed = is_silent or _has_died(content) or len(holders) > _HOLDERS_MAX
                if (content is None or is_lapsed) and self._claim(content, is_lapsed):
                    break
                on_wait()
                self._cancelled.wait(self._poll_seconds)
        return True

    def keep(self) -> None:
        """Starts the heartbeat thread, which renews the lease until `close`."""
        self._heartbeat = threading.Thread(target=self._keep_beating, daemon=True)
        with contextlib.suppress(RuntimeError):  # Python may start no thread during its exit
            self._heartbeat.start()

    def cancel(self) -> None:
        self._cancelled.set()

    def close(self) -> None:
        """Releases the lease. In a forked child it does nothing."""
        if self._process != os.getpid():
            return
        self.cancel()
        if self._heartbeat is not None and self._heartbeat.is_alive():
            self._heartbeat.join()
        has_claimed, self._has_claimed = self._has_claimed, False
        with contextlib.suppress(OSError):
            if has_claimed and self._is_own(self._read()):
                self._file.unlink()

    def _on_heartbeat_seen(self) -> None:
        """Called when `wait` sees that another holder is alive. UrlLock overrides it."""

    def _claim(self, earlier: bytes | None, is_lapsed: bool) -> bool:
        """Tries to take the lease. `earlier` is the content that was last read from its file.

        On a disk a free lease is taken by exclusive creation. In a bucket, or when a lease has
        lapsed, the file is overwritten and read back.
        """
        began = time.monotonic()
        self._has_claimed = True
        try:
            if not is_lapsed and not isinstance(self._file, Url):
                make_folders(self._file.parent)
                with open(self._file, "xb") as file:
                    file.write(self._next_content())
                return True
            if self._read() != earlier:
                return False
            self._file.write_bytes(self._next_content())
        except FileExistsError:
            return False
        except OSError:  # the file may be empty after a full disk, or belong to another user
            self._file.unlink()
            raise
        # If several replicas have written the file at the same time, the last writer wins. Theirs
        # take about as long as our read and write did, so wait that long before reading it back.
        time.sleep(min(self._poll_seconds + time.monotonic() - began, _BEAT_SECONDS))
        content = self._read()
        # If the store still shows the old content, the state is unclear, so the lease is ours.
        return content == earlier or self._is_own(content)

    def _keep_beating(self) -> None:
        while not self._cancelled.wait(_BEAT_SECONDS):
            with contextlib.suppress(OSError):
                if self._is_own(self._read()):
                    self._file.write_bytes(self._next_content())

    def _next_content(self) -> bytes:
        return b"%s %s %d %d\n" % (self._name, _system(), self._process, next(self._counts))

    def _read(self) -> bytes | None:
        try:
            return self._file.read_bytes()
        except FileNotFoundError:
            return None

    def _is_own(self, content: bytes | None) -> bool:
        return content is not None and content.startswith(self._name)


class UrlLock(Lease):
    """A lease that is used as a try-lock: `take` fails instead of waiting for a live holder."""

    def take(self) -> bool:
        """Returns False if a live process holds it."""
        if is_held := self.wait():
            self.keep()
        return is_held

    def release(self) -> None:
        self.close()

    def _on_heartbeat_seen(self) -> None:
        self.cancel()


def _system() -> bytes:
    """Identifies the machine and the PID namespace, within which process ids can be compared."""
    return b"%s/%d" % (machine(), os.stat("/proc/self/ns/pid").st_ino)


def _has_died(content: bytes | None) -> bool:
    """Whether the lease file names a process of this system that no longer exists."""
    with contextlib.suppress(ValueError, OverflowError, PermissionError):
        _, system, process, _ = (content or b"").split()
        try:
            if system == _system():
                os.getpgid(int(process))  # raises if the process does not exist
        except ProcessLookupError:
            return True
    return False
