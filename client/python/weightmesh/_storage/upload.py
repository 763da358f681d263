"""Atomically replaces a checkpoint in a bucket or on a server, as draft.py does on a disk.

A reader must never see half a checkpoint. S3 makes a multipart upload visible only when it is
completed, so there the data goes directly to the final name. Other stores may write in place, so
they get a temporary object, a *draft*, which is then renamed. Another thread can abort a slow
upload through its Cancellation.
"""

from __future__ import annotations

import contextlib
import re
import secrets
import time
from typing import Callable

from .cancellation import Cancellation
from .url import S3, Url

# fsspec copies each buffer that it gets. Passing it pieces that end at multiples of this size
# bounds that memory. It also gives all parts of an upload the same size, which some stores require.
_PIECE_BYTES = 1 << 20
# An older temporary object was left by a writer that died. A store has no locks that would show
# this, so the time must exceed the slowest upload.
_DRAFT_SECONDS_MAX = 24 * 3600


class Upload:
    """One upload to `url`. Call `write` as often as needed, then `commit`, and always `close`."""

    def __init__(self, url: Url, cancellation: Cancellation) -> None:
        self._url = self._draft = url
        self._cancellation = cancellation
        self._is_direct = url.scheme in S3  # no draft is needed
        self._size, self._is_committed = 0, False
        if not self._is_direct:
            _remove_old_drafts(url)
            stamp = f"{int(time.time())}-{secrets.token_hex(6)}"
            self._draft = url.with_name(f".{url.name}.draft-{stamp}")
        connection = self._draft.connection(writes=True, is_abortable=cancellation.is_possible)
        with connection as (system, path):
            self._is_abortable = system.async_impl
            self._file = system.open(path, "wb", autocommit=not self._is_direct)

    def write(self, data: bytes) -> int:
        rest = memoryview(data)
        before = self._size
        while rest:
            piece = rest[: _PIECE_BYTES - self._size % _PIECE_BYTES]
            self._send(self._file.write, bytes(piece))
            rest = rest[len(piece) :]
            self._size += len(piece)
        return self._size - before

    def commit(self, may_replace: Callable[[], bool]) -> bool:
        """Finishes the upload, and publishes it if may_replace(). Returns whether it did.

        The check and the replacement are not atomic. The caller's Lease keeps other writers out.
        """
        self._send(self._file.close)
        if not may_replace():
            return False
        if self._is_direct:
            with self._url.connection(writes=True):
                self._file.commit()
        else:
            self._draft.rename(self._url)
        self._is_committed = True
        return True

    def close(self) -> None:
        """Removes what was not committed, if the store answers."""
        if self._is_committed:
            return
        with contextlib.suppress(OSError), self._url.connection(writes=True):
            if self._is_direct:
                self._file.closed = True  # or it would send the rest when it is dropped
                self._file.discard()
            else:
                self._file.close()
                self._draft.unlink()

    def _send(self, call: Callable[..., object], *data: bytes) -> None:
        """Runs a call that may upload for minutes, so that a cancellation can interrupt it."""
        with self._cancellation.aborted_by(self._abort), self._url.connection(writes=True):
            call(*data)

    def _abort(self) -> None:
        if self._is_abortable:
            self._url.abort_requests()


def _remove_old_drafts(url: Url) -> None:
    """Removes the drafts for `url` that dead writers have left. Their names hold their times."""
    pattern = re.compile(rf"\.{re.escape(url.name)}\.draft-(\d+)-[0-9a-f]{{12}}")
    with contextlib.suppress(OSError), url.connection(writes=True) as (system, path):
        for other in system.ls(path.rpartition("/")[0], detail=False):
            match = pattern.fullmatch(other.rpartition("/")[2])
            if match and int(match[1]) < time.time() - _DRAFT_SECONDS_MAX:
                system.rm_file(other)
