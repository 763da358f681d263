"""Lease: lets one replica at a time write a checkpoint that several share.

The holder keeps a note beside the checkpoint, so disks that only share a name have a lease each.
Unlike a FolderLock it needs only whole small files, which buckets have, and a paused holder loses
it. Two holders only waste a write, while none would lose a model. So in doubt it is granted.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import secrets
import threading
import time
from typing import Callable

from .._folder import machine
from .draft import make_folders
from .locations import Location
from .url import Url

_BEAT_SECONDS = 2.0
_SILENT_SECONDS = 10.0  # a holder whose note has not changed for this long has died or hangs
_DISK_POLL_SECONDS, _URL_POLL_SECONDS = 0.02, 0.25
_HOLDERS_MAX = 16  # a replica waits for no more writes of others


class Lease:
    """For one write. One thread at a time uses it, but any may call `cancel`.

    A note has four words: the lease's name, the holder's system and process, and a count.
    """

    def __init__(self, location: Location, purpose: str = "writer") -> None:
        self._file = location.with_name(f".{location.name}.{purpose}")
        self._poll_seconds = _URL_POLL_SECONDS if isinstance(location, Url) else _DISK_POLL_SECONDS
        self._name, self._process = secrets.token_hex(8).encode(), os.getpid()
        self._counts = itertools.count()
        self._is_over = threading.Event()
        self._has_claimed = False
        self._heartbeat: threading.Thread | None = None

    def wait(
        self, is_needless: Callable[[], bool] = bool, on_wait: Callable[[], object] = bool
    ) -> bool:
        """Returns True when it holds the lease, which lapses without `keep`. Returns False after
        `cancel`, or if is_needless(). It asks that at first, and whenever the holder changes."""
        seen, seen_at = None, time.monotonic()
        holders: set[bytes] = set()
        with contextlib.suppress(OSError):  # the write itself will show what is wrong
            while not self._is_own(content := self._read()):
                if content != seen:
                    if seen and content:
                        self._on_heartbeat_seen()
                    seen, seen_at = content, time.monotonic()
                holder = (content or b"").partition(b" ")[0]
                is_new = content is None or holder not in holders
                if self._is_over.is_set() or (is_new and is_needless()):
                    return False
                holders.add(holder)
                is_silent = time.monotonic() > seen_at + _SILENT_SECONDS
                is_lapsed = is_silent or _has_died(content) or len(holders) > _HOLDERS_MAX
                if (content is None or is_lapsed) and self._claim(content, is_lapsed):
                    break
                on_wait()
                self._is_over.wait(self._poll_seconds)
        return True

    def keep(self) -> None:
        """Renews the note until `close`."""
        self._heartbeat = threading.Thread(target=self._keep_beating, daemon=True)
        with contextlib.suppress(RuntimeError):  # Python may start no thread during its exit
            self._heartbeat.start()

    def cancel(self) -> None:
        self._is_over.set()

    def close(self) -> None:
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
        """Another holder has changed the note."""

    def _claim(self, earlier: bytes | None, is_lapsed: bool) -> bool:
        began, self._has_claimed = time.monotonic(), True
        try:
            if not (is_lapsed or isinstance(self._file, Url)):
                make_folders(self._file.parent)
                with open(self._file, "xb") as file:
                    file.write(self._next_content())
                return True
            if self._read() != earlier:
                return False
            self._file.write_bytes(self._next_content())
        except FileExistsError:
            return False
        except OSError:  # a full disk leaves an empty note, and another user's cannot be changed
            self._file.unlink()
            raise
        # Of the replicas that have written a note at the same time, the last one wins.
        time.sleep(min(self._poll_seconds + time.monotonic() - began, _BEAT_SECONDS))
        content = self._read()
        return content == earlier or self._is_own(content)

    def _keep_beating(self) -> None:
        while not self._is_over.wait(_BEAT_SECONDS):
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
    """A lease that lasts, with the methods of a FolderLock."""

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
    """Equal for processes that know each other by the same numbers."""
    return b"%s/%d" % (machine(), os.stat("/proc/self/ns/pid").st_ino)


def _has_died(content: bytes | None) -> bool:
    with contextlib.suppress(ValueError, OverflowError, PermissionError):
        _, system, process, _ = (content or b"").split()
        try:
            if system == _system():
                os.getpgid(int(process))
        except ProcessLookupError:
            return True
    return False
