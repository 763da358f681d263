"""Caches the fsspec file systems through which checkpoints reach object stores, such as S3.

url.py asks for a connection before each request. An upload in the background may have to be
cancelled, when a newer checkpoint must be written before an exit. Such uploads get an event loop of
their own, so that aborting them does not disturb other users of fsspec in the process. All
functions are thread-safe.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import os
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Callable, TypeVar

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

T = TypeVar("T")


def connect(url: str, is_abortable: bool) -> tuple[Any, str]:
    """Returns the fsspec file system for `url`, and the object's path within it.

    With `is_abortable`, `abort_requests` can interrupt the requests of that file system.
    """
    return _connect(url, is_abortable, os.getpid())  # a forked child must not reuse its parent's


def forget_credentials() -> None:
    """Drops the cached connections, so that the next ones read the credentials again."""
    _connect.cache_clear()


def abort_requests(url: str) -> None:
    """Cancels all running requests on the abortable connection for `url`.

    The interrupted calls may raise or return garbage, so their results must be discarded.
    """
    import asyncio

    loop = _own_loop(url, os.getpid())

    def cancel_all() -> None:
        for task in asyncio.all_tasks(loop):
            task.cancel()

    loop.call_soon_threadsafe(cancel_all)


@functools.lru_cache(maxsize=16)
def _connect(url: str, is_abortable: bool, process: int) -> tuple[Any, str]:
    """Makes a new file system. `process` only serves as a part of the cache's key."""
    fsspec = importlib.import_module("fsspec")
    options: dict[str, object] = {"skip_instance_cache": True}
    if is_abortable and fsspec.get_filesystem_class(url.partition("://")[0]).async_impl:
        options["loop"] = _own_loop(url, process)
    system, path = fsspec.core.url_to_fs(url, **options)
    if system.async_impl:
        system.loop.set_default_executor(_LastingExecutor())
    return system, path


@functools.cache
def _own_loop(_url: str, _process: int) -> AbstractEventLoop:
    """Starts a private event loop. fsspec's shared loop may also be loading the training data."""
    import asyncio

    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop


class _LastingExecutor(ThreadPoolExecutor):
    """An executor that runs tasks inline once Python has shut its thread pools down.

    That happens before the atexit handler writes the last checkpoint, and asyncio still needs an
    executor then to resolve host names.
    """

    def submit(self, function: Callable[..., T], /, *arguments: Any, **named: Any) -> Future[T]:
        with contextlib.suppress(RuntimeError):
            return super().submit(function, *arguments, **named)
        done: Future[T] = Future()
        try:
            done.set_result(function(*arguments, **named))
        except Exception as error:
            done.set_exception(error)
        return done
