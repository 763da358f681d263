"""What a checkpoint of GPT-2 with AdamW costs under "auto": by the clock, on SIGTERM and to resume.

Two replicas are threads with one daemon, and only the first has an optimizer and a checkpoint. The
times begin where mesh.step() has done its exchange. It needs 7 GB of memory, and 3 GB in TMPDIR.
"""

# The docstring above is the text of --help. The benchmark measures how long a periodic checkpoint
# stalls the training, how soon the process exits after SIGTERM, and the extra memory of saves and
# resumes. With local_steps="auto", replicas train on their own, and merge their updates into a
# shared *global model* in the background. A periodic checkpoint stores that model. A row's *bar* is
# its upper limit.

import argparse
import contextlib
import ctypes
import gc
import logging
import os
import re
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import torch

sys.path[:0] = [str(Path(__file__).parents[2] / name) for name in ("python", "bench/links")]

from meshes import Clock, MeshTest  # noqa: E402
from rows import Row  # noqa: E402

AUTO = {"local_steps": "auto", "bandwidth_mbit": 1e-9, "replicas_min": 2, "start_step": 0}
GPT2_SIZE = {"layers": 12, "width": 768, "words": 50257}
SMOKE_SIZE = {"layers": 1, "width": 32, "words": 100}
# The name of a row, what it measures, its bar, and the baseline of a time.
ROWS = (
    ("checkpoint-stall", "the stall of a timed checkpoint", 1.5, "one copy of the state"),
    ("checkpoint-sigterm", "from SIGTERM to the exit", 1.3, "torch.save with fsync"),
    ("checkpoint-sigterm-memory", "from SIGTERM to the exit", 2, ""),
    ("checkpoint-save-memory", "mesh.save", 2, ""),
    ("checkpoint-resume-memory", "a resume, beyond what stays", None, ""),
)


class Measurement(NamedTuple):
    seconds: float
    peak_above_start_bytes: int
    peak_above_end_bytes: int


def gpt2(layers, width, words):
    shapes = [(words, width), (1024, width), *[(width,)] * (4 * layers + 2)]
    for rows, columns in [(3, 1), (1, 1), (4, 1), (1, 4)] * layers:
        shapes += [(rows * width, columns * width), (rows * width,)]
    return torch.nn.ParameterList(torch.ones(shape) for shape in shapes)


def memory_bytes(name):
    return 1024 * int(re.search(rf"{name}:\s*(\d+)", Path("/proc/self/status").read_text())[1])


@contextlib.contextmanager
def measuring(found, what):
    """Appends a Measurement of the block to found[what]."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before = memory_bytes("VmRSS")
    began = time.perf_counter()
    yield
    seconds = time.perf_counter() - began
    peak = memory_bytes("VmHWM")
    after = memory_bytes("VmRSS")
    found.setdefault(what, []).append(Measurement(seconds, peak - before, peak - after))


def save_plainly(model, optimizer, path):
    with open(path, "wb") as file:
        torch.save([model.state_dict(), optimizer.state_dict()], file)
        file.flush()
        os.fsync(file.fileno())


def run_peer(replicas, model):
    """Runs the second replica, which steps until the first has left."""
    with replicas.mesh(model, "peer", **AUTO) as mesh:
        for _ in range(3):
            mesh.step()
        while mesh.replicas() > 1:
            time.sleep(0.05)
            mesh.step()


def measure_writes(replicas, size, path, found):
    """Measures each kind of save and its baseline, and adds the results to `found`."""
    model = gpt2(**size)
    optimizer = torch.optim.AdamW(model)
    clock = replicas.enterContext(mock.patch("weightmesh._lifecycle.writes.monotonic", Clock()))
    threads = replicas.enterContext(ThreadPoolExecutor())
    peer = threads.submit(run_peer, replicas, gpt2(**size))
    with replicas.mesh(model, "r", **AUTO, checkpoint=path, state={"adam": optimizer}) as mesh:
        for value in model:
            value.grad = torch.ones_like(value)
        optimizer.step()
        optimizer.zero_grad()
        for _ in range(3):
            mesh.step()
        tensors = [*model, *(x for each in optimizer.state.values() for x in each.values())]
        with measuring(found, "one copy of the state"):
            copies = [each.detach().clone() for each in tensors]
        del copies
        replicas.repeat(mesh.step, until=lambda _: mesh._training.global_copy())
        with measuring(found, "the stall of a timed checkpoint"):
            clock.seconds += 600
            mesh._checkpointer.after_step(in_loop=False)
        mesh._checkpointer.file.wait()
        saved = torch.load(path, mmap=True)["model"]
        assert not all(map(torch.equal, saved.values(), model)), "it is not the global model"
        del saved
        with measuring(found, "mesh.save"):
            mesh.save(path, average=False)
        mesh.step()
        path.unlink()  # both of the next writes get the pages that a file has just freed
        with measuring(found, "torch.save with fsync"):
            save_plainly(model, optimizer, path)
        mesh.step()
        path.unlink()
        with measuring(found, "from SIGTERM to the exit"), replicas.assertRaises(SystemExit):
            signal.raise_signal(signal.SIGTERM)
            mesh._checkpointer.after_step(in_loop=False)
    peer.result()


def measure(size, found):
    replicas = MeshTest()
    try:
        replicas.setUp()
        path = replicas.new_folder() / "run.pt"
        measure_writes(replicas, size, path, found)
        model = gpt2(**size)
        options = {"run_id": "next", "resume": path, "state": {"adam": torch.optim.AdamW(model)}}
        with measuring(found, "a resume, beyond what stays"):
            mesh = replicas.mesh(model, "r", local_steps="auto", **options)
        mesh.leave()
    finally:
        replicas.doCleanups()


def rows(size, turns):
    found = {}
    weights = sum(map(torch.numel, gpt2(**size)))
    for _ in range(turns):
        measure(size, found)
    for name, what, bar, against in ROWS:
        seconds, above_start, above_end = zip(*found[what])
        if against:
            own, plain = min(seconds), min(found[against]).seconds
            detail = f"{own:.2f} s; {against}: {plain:.2f} s"
            yield Row(name, what, own / plain, "less", bar, detail, against)
        else:
            extra = max(above_start if bar else above_end) / weights
            detail = f"for each weight; {max(above_start) / weights:.2f} above the start"
            yield Row(name, what, extra, "less", bar, detail, unit="bytes")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help="rows whose name begins with this")
    parser.add_argument("--json", default=os.devnull, help="append the rows to this file")
    parser.add_argument("--turns", type=int, default=3, help="a time is the best of so many")
    parser.add_argument("--smoke", action="store_true", help="a tiny model, once")
    options = parser.parse_args()
    if not any(name.startswith(options.only) for name, *_ in ROWS):
        return
    logging.getLogger("weightmesh").setLevel(logging.ERROR)
    torch.set_num_threads(1)
    size = SMOKE_SIZE if options.smoke else GPT2_SIZE
    turns = 1 if options.smoke else options.turns
    with open(options.json, "a") as file:
        for row in rows(size, turns):
            if row.name.startswith(options.only):
                print(row.as_text(), flush=True)
                print(row.as_json(), file=file)


if __name__ == "__main__":
    main()
