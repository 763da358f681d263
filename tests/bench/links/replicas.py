"""Runs a function once for each replica, each time in a process of its own, with a time limit.

The benchmarks use this to run several trainers at once, and to collect their results.
"""

from __future__ import annotations

import multiprocessing
import signal
import time
from multiprocessing.connection import Connection, wait
from typing import Callable, TypeVar

Result = TypeVar("Result")


def run_replicas(work: Callable[[int], Result], count: int, seconds_max: float) -> list[Result]:
    """Returns work(0), work(1) and so on. Raises RuntimeError if one fails or takes too long.

    The processes are forks. They need no namespace: a trainer talks only to its daemon's socket.
    """

    def run(k: int, writer: Connection) -> None:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # after Ctrl-C the parent ends this process
        writer.send((k, work(k)))

    end = time.monotonic() + seconds_max
    processes, readers = [], []
    results: dict[int, Result] = {}
    try:
        for k in range(count):
            reader, writer = multiprocessing.Pipe(duplex=False)
            process = multiprocessing.get_context("fork").Process(target=run, args=(k, writer))
            process.start()
            processes.append(process)
            readers.append(reader)
            writer.close()
        while readers:
            if not wait(readers, max(0, end - time.monotonic())):
                raise RuntimeError(
                    f"{len(readers)} of {count} trainers did not end within {seconds_max:.0f} s"
                )
            reader = next(each for each in readers if each.poll())
            readers.remove(reader)
            k, result = reader.recv()
            results[k] = result
    except EOFError:
        raise RuntimeError("a trainer failed") from None
    finally:
        for process in processes:
            process.kill()
            process.join()
    return [results[k] for k in range(count)]
