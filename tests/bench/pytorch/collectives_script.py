"""A torchrun script that times its own collectives, for collectives.py.

Usage: collectives_script.py MEGABYTES. Rank 0 prints the median seconds of each as JSON.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from typing import Callable

import torch
import torch.distributed as dist


def median_seconds(collective: Callable[[], object], repeats: int, waits_for_all: bool) -> float:
    """The source of a broadcast may return before its data has arrived, unless it waits for all."""
    times = []
    for _ in range(repeats):
        began = time.perf_counter()
        collective()
        if waits_for_all:
            dist.all_reduce(torch.ones(1))
        times.append(time.perf_counter() - began)
    return statistics.median(times)


def main() -> None:
    dist.init_process_group("gloo")
    size = dist.get_world_size()
    one, large = torch.ones(1), torch.ones(int(sys.argv[1]) * 250_000)
    parts, spare = [torch.ones_like(large) for _ in range(size)], torch.ones_like(large)
    collectives: dict[str, Callable[[], object]] = {
        "all_reduce": lambda: dist.all_reduce(large),
        "broadcast": lambda: dist.broadcast(large, 0),
        "all_gather": lambda: dist.all_gather(parts, large),
        "reduce": lambda: dist.reduce(large, 0),
        "reduce_scatter": lambda: dist.reduce_scatter(spare.chunk(size)[0], [*large.chunk(size)]),
        "all_to_all": lambda: dist.all_to_all_single(spare, large),
    }
    seconds = {"one_value": median_seconds(lambda: dist.all_reduce(one), 200, waits_for_all=False)}
    for name, collective in collectives.items():
        seconds[name] = median_seconds(collective, 3, waits_for_all=True)
    if dist.get_rank() == 0:
        print(json.dumps(seconds))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
