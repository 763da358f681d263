"""The connections of fsspec behind each Url. Any thread may use them."""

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
    """Returns the file system, and the object's path in it."""
    return _connect(url, is_abortable, os.getpid())  # a fork must not use its parent's


def forget_credentials() -> None:
    """The next connections read them again."""
    _connect.cache_clear()


def abort_requests(url: str) -> None:
    """Ends what is under way on the abortable connections. Those calls return nonsense or raise."""
    import asyncio

    loop = _own_loop(url, os.getpid())
    loop.call_soon_threadsafe(lambda: [task.cancel() for task in asyncio.all_tasks(loop)])


@functools.lru_cache(maxsize=16)
def _connect(url: str, is_abortable: bool, process: int) -> tuple[Any, str]:
    fsspec = importlib.import_module("fsspec")
    options: dict[str, object] = {"skip_instance_cache": True}
    if is_abortable and fsspec.get_filesystem_class(url.partition("://")[0]).async_impl:
        options["loop"] = _own_loop(url, process)
    system, path = fsspec.core.url_to_fs(url, **options)
    if system.async_impl:
        system.loop.set_default_executor(_LastingExecutor())
    return system, path


@functools.lru_cache(maxsize=None)
def _own_loop(_url: str, _process: int) -> AbstractEventLoop:
    """fsspec's common loop may also carry the script's training data."""
    import asyncio

    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop


class _LastingExecutor(ThreadPoolExecutor):
    """Python stops its executors before the write at exit, and asyncio needs one to find a host."""

    def submit(self, function: Callable[..., T], /, *arguments: Any, **named: Any) -> Future[T]:
        with contextlib.suppress(RuntimeError):
            return super().submit(function, *arguments, **named)
        done: Future[T] = Future()
        try:
            done.set_result(function(*arguments, **named))
        except Exception as error:
            done.set_exception(error)
        return done
