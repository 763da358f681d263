"""The GPU checks of `weightmesh check`.

Both train two *replicas*, copies of a small model, in two threads, and sync them through a real
daemon. One sync is a *round*.

- check_kernels: weightmesh's GPU kernels must give the same bits as its CPU code, for each number
  format on the network (the *wire*). It also times a round.
- check_shared_memory: a round must work if the daemon keeps the published weights, the *snapshots*,
  in GPU memory that it shares with the replicas. GPUDirect RDMA needs that.

context.recorder.run(name, check) records a check as passed with the text that it returns, as failed
if it raises, or as not tested for NotTested. `progress` notes what the check is doing, in case it
hangs. `raise_if_warned` fails the check if the library has fallen back from the GPU to the CPU.
"""

from __future__ import annotations

import ctypes
import functools
import importlib.util
import time
from typing import TYPE_CHECKING
from collections.abc import Iterator, Mapping

from . import groups
from .context import Context
from .driver import find_driver
from .replicas import KnownReplica, in_two_threads, join_pair
from .results import NotTested

if TYPE_CHECKING:
    import torch

# Arguments of Mesh. _WHOLE syncs the whole model in each step, and _FRAGMENTS one half at a time.
# With more segments, the kernels' blocks would be so empty that most of their threads stay idle.
_WHOLE = {"segments": 1}
_FRAGMENTS = {"segments": 1, "local_steps": 2, "local_steps_from": 0, "fragments": 2}
# Each of these settings runs other kernels, and gives the same bits on every device.
_EXACT_SETTINGS: dict[str, Mapping[str, object]] = {
    "fp32": _WHOLE,
    "bf16": {**_WHOLE, "wire": "bf16"},
    "int8": {**_WHOLE, "wire": "int8"},
    "int8 fragments": {**_FRAGMENTS, "wire": "int8"},
    "mod8 fragments": {**_FRAGMENTS, "wire": "mod8"},
    "mod4 fragments": {**_FRAGMENTS, "wire": "mod4"},
}
_STEPS = 4  # Each fragment is published twice, and averaged at least once.
# Even at 4 bits, each fragment fills one block of 64 KiB and a part of the next.
_SHAPE = 1031, 257
# The speed is measured with ever larger models, until a round takes long enough to be timed.
_TIMED_MEGABYTES = 1, 8, 64
_TIMED_SECONDS_MIN = 0.02


def usable_gpus(context: Context) -> list[torch.device]:
    """Raises NotTested if there is no GPU to try, and RuntimeError if PyTorch cannot use it."""
    context.recorder.progress("starting the CUDA driver")
    find_driver()
    if not importlib.util.find_spec("torch"):
        raise NotTested("PyTorch is not installed")
    context.recorder.progress("loading PyTorch")
    import torch

    if torch.version.cuda is None:
        raise NotTested(f"PyTorch {torch.__version__} was built without CUDA")
    torch.cuda.init()  # It raises the cause, such as a driver that is too old for this PyTorch.
    return [torch.device("cuda", k) for k in range(torch.cuda.device_count())]


def is_refusal(problem: str) -> bool:
    """Whether a daemon has declined to hold GPU memory, which it does before it moves any data."""
    return problem.startswith("no snapshots in GPU memory")


def check_kernels(context: Context) -> None:
    """Trains with each setting on the CPU and on each GPU, and compares the weights."""

    def check() -> str:
        gpus = usable_gpus(context)
        expected = dict(_train_with_each_setting(context, "cpu"))
        for gpu in gpus:
            for name, weights in _train_with_each_setting(context, str(gpu)):
                if weights != expected[name]:
                    raise RuntimeError(f"{gpu} and the CPU give different results for {name}")
            _check_global_model(context, str(gpu))
        count = f"{len(gpus)} GPU{'s' if len(gpus) > 1 else ''}"
        return f"the same bits as the CPU on {count}; {_time_a_round(context, gpus[0])}"

    context.recorder.run(groups.KERNELS, check)


def check_shared_memory(context: Context) -> None:
    """Verifies a round on the first GPU, through a daemon that keeps its snapshots there."""

    def check() -> str:
        gpu = usable_gpus(context)[0]
        daemon = context.start_daemon(
            "--paths=tcp", "--insecure-tcp-weights", "--gpu-snapshots=any-network"
        )
        context.recorder.progress("waiting for doctor")
        # `weightmeshctl doctor` makes the daemon copy test data in GPU memory, and times that.
        copy = daemon.examine().gpu_memory
        if is_refusal(copy.problem):
            raise NotTested(f"only GPUDirect needs it, and the daemon says: {copy.problem}")
        context.recorder.progress("waiting for a gossip round")
        # A KnownReplica has known weights, and its `exchange` raises unless a round gives their
        # mean.
        replicas = in_two_threads(
            lambda k: KnownReplica("check", k, daemon.socket, gpu, snapshot_memory="cuda")
        )
        in_two_threads(lambda k: replicas[k].exchange())
        context.raise_if_warned()
        return f"exact mean through the daemon's memory on {gpu}; it copies {copy.describe()}"

    context.recorder.run(groups.SHARED_MEMORY, check)


def _train_with_each_setting(context: Context, device: str) -> Iterator[tuple[str, list[bytes]]]:
    """Yields the name of each setting, and the weights of both replicas after it."""
    # A run's name seeds its rounding. So each device gets its own daemon, and the same names.
    daemon = context.start_daemon("--paths=stream")
    for name, options in _EXACT_SETTINGS.items():
        context.recorder.progress(f"averaging {name} on {device}")
        weights = _train_pair(name.replace(" ", "-"), device, daemon.socket, options)
        context.raise_if_warned()
        yield name, weights
    daemon.process.kill()


def _check_global_model(context: Context, device: str) -> None:
    """Checks the kernels of local_steps="auto", with which the replicas keep one global model.

    Its weights depend on timing, so they cannot be compared with those of the CPU. The library
    compares these kernels with the CPU by itself, and warns if they differ.
    """
    daemon = context.start_daemon("--paths=stream")
    context.recorder.progress(f'syncing with "auto" on {device}')
    first, second = _train_pair("auto", device, daemon.socket, {"local_steps": "auto"})
    context.raise_if_warned()
    if first != second:
        raise RuntimeError(f'two replicas on {device} differ after the last average of "auto"')
    daemon.process.kill()


def _train_pair(
    run_id: str, device: str, socket: str, options: Mapping[str, object]
) -> list[bytes]:
    """Moves two replicas by fixed random steps, and returns the bytes of their final weights."""
    import torch

    is_auto = options.get("local_steps") == "auto"

    def train(index: int) -> bytes:
        # The steps are computed on the CPU, so that only weightmesh's kernels can differ.
        start = torch.randn(_SHAPE, generator=torch.Generator().manual_seed(2))
        model = torch.nn.ParameterList([torch.nn.Parameter(start.to(device))])
        weights, generator = model[0].data, torch.Generator().manual_seed(index)
        with join_pair(model, run_id, index, socket, init="first", **options) as mesh:
            steps = mesh.until(_STEPS) if is_auto else range(_STEPS)
            for _ in steps:
                weights.copy_(weights.cpu() + torch.randn(_SHAPE, generator=generator) / 64)
                mesh.step()
            if is_auto:
                mesh.consensus()
            result = weights.cpu()
            return ctypes.string_at(result.data_ptr(), result.numel() * result.element_size())

    return in_two_threads(train)


def _time_a_round(context: Context, gpu: torch.device) -> str:
    """Describes how long a round takes on this GPU, as the best of three."""
    import torch

    daemon = context.start_daemon("--paths=stream")

    def best_time(index: int, megabytes: int) -> float:
        weights = torch.full([megabytes * 250_000], 1.0 + index, device=gpu)  # 4 bytes each
        model, times = torch.nn.ParameterList([torch.nn.Parameter(weights)]), []
        with join_pair(model, f"timed-{megabytes}", index, daemon.socket) as mesh:
            for _ in range(3):
                began = time.monotonic()
                mesh.step()
                torch.cuda.synchronize(gpu)
                times.append(time.monotonic() - began)
        return min(times)

    for megabytes in _TIMED_MEGABYTES:
        context.recorder.progress(f"timing a round of {megabytes} MB on {gpu}")
        seconds = max(in_two_threads(functools.partial(best_time, megabytes=megabytes)))
        if seconds > _TIMED_SECONDS_MIN:
            break
    return f"a round of {megabytes} MB takes {1000 * seconds:.0f} ms"
