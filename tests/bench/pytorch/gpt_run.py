"""Trains the GPT of the examples once, with all replicas on one daemon, and prints the test loss.

gpt_run.py CHECKOUT REPLICAS [--sleep=SECONDS] [option of char_gpt.py]...

The package, the library and the daemon are those of CHECKOUT, which needs a release build.
A sleep in each step stands for the work of a GPU.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
PRODUCT = Path(sys.argv[1]).resolve()
for folder in PRODUCT / "client/python", HERE.parents[2] / "client/python/examples":
    sys.path.insert(0, str(folder))
sys.path.insert(0, str(HERE.parent / "links"))

import char_gpt  # noqa: E402
import torch  # noqa: E402
from machines import Daemon  # noqa: E402
from replicas import run_replicas  # noqa: E402

SECONDS_MAX = 7200


def sleep_in_each_step(seconds: float) -> None:
    draw_batch = char_gpt.draw_batch

    def slowly(*arguments: Any) -> Any:
        time.sleep(seconds)
        return draw_batch(*arguments)

    vars(char_gpt)["draw_batch"] = slowly


def main() -> None:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--sleep", type=float, default=0)
    own, others = parser.parse_known_args(sys.argv[3:])
    sleep_in_each_step(own.sleep)
    replicas, build = int(sys.argv[2]), PRODUCT / "build/release"
    options, texts = char_gpt.parse_options(others), char_gpt.read_texts()
    torch.set_num_threads(1)
    torch.optim.SGD([torch.zeros(1)], 1).step()  # its slow imports happen once, before the forks

    def work(k: int) -> float:
        char_gpt.RANK, char_gpt.REPLICAS = k, replicas
        os.environ["LOCAL_RANK"] = str(k)
        with contextlib.redirect_stdout(sys.stderr):
            return float(char_gpt.train("mesh", options, *texts)[0])

    with tempfile.TemporaryDirectory(prefix="weightmesh-") as state:
        daemon = Daemon(build / "bin/weightmeshd", state, "--http=none")
        daemon.start()
        os.environ["WEIGHTMESH_SOCKET"] = daemon.socket
        os.environ["WEIGHTMESH_LIBRARY"] = str(build / "lib/libweightmesh.so")
        try:
            print(statistics.mean(run_replicas(work, replicas, SECONDS_MAX)))
        finally:
            daemon.kill()


if __name__ == "__main__":
    main()
