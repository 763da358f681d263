"""Calls torch.save so that the file has checksums and opens without a GPU, and no error is lost."""

from __future__ import annotations

import contextlib
import threading
from typing import IO, Callable, cast
from collections.abc import Iterator

import torch

from .cancellation import Cancelled

_lock = threading.Lock()  # guards the next two
_after_last_dump = contextlib.ExitStack()  # restores the program's own settings
_dumping: set[int] = set()  # the threads that write a checkpoint
_TAG_PRIORITY = -7473  # before PyTorch's own, and unlike that of any other package


def _tag_device(_storage: object) -> str | None:
    """Labels all storages as "cpu" while this thread writes a checkpoint.

    torch.save then still fetches one tensor at a time from the GPU, but the file can be opened on a
    machine without one.
    """
    return "cpu" if threading.get_ident() in _dumping else None


with contextlib.suppress(TypeError):  # a reloaded module has the priority of its first import
    torch.serialization.register_package(_TAG_PRIORITY, _tag_device, lambda *_: None)


def save(content: object, write: Callable[[bytes], object]) -> None:
    """Passes the file's bytes to `write`, and raises its first error."""
    writer = _DeferredErrorWriter(write)
    with _dumping_with_checksums():
        torch.save(content, cast(IO[bytes], writer))
    if writer.error is not None:
        raise writer.error


@contextlib.contextmanager
def _dumping_with_checksums() -> Iterator[None]:
    """Turns checksums on while any thread dumps. A program can turn them off for the process."""
    with _lock:
        _dumping.add(threading.get_ident())
        if not torch.serialization.get_crc32_options():
            torch.serialization.set_crc32_options(True)
            _after_last_dump.callback(torch.serialization.set_crc32_options, False)
    try:
        yield
    finally:
        with _lock:
            _dumping.discard(threading.get_ident())
            if not _dumping:
                _after_last_dump.close()


class _DeferredErrorWriter:
    """A file wrapper that stores the first write error in `error` instead of raising it.

    torch.save would lose an exception from `write`, or abort the process.
    """

    def __init__(self, write: Callable[[bytes], object]) -> None:
        self._write = write
        self.error: BaseException | None = None

    def write(self, data: bytes) -> int:
        try:
            if self.error is None:
                self._write(data)
        except (OSError, MemoryError, KeyboardInterrupt, Cancelled) as error:
            self.error = error
        return len(data)

    def flush(self) -> None:
        """The owner of the file flushes it."""
