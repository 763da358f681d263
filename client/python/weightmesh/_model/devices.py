"""Chooses where the C library averages a module's weights: on their GPU, or in host memory.

A Mesh asks once, when it is created. The library has kernels for the CPU and for one NVIDIA GPU. A
model on several devices, on another accelerator, or on a GPU that cannot run those kernels is
synced through copies in host memory.
"""

from __future__ import annotations

import ctypes
import functools
import os
from collections.abc import Iterable

import torch

from .._native import declarations as c
from .._native import library as _library

HOST = torch.device("cpu")


def choose_device(devices: Iterable[torch.device]) -> tuple[torch.device, str]:
    """Returns the device for weights on `devices`, and the reason if it is not their own."""
    distinct = sorted(set(devices), key=str) or [HOST]
    if any(device.type == "meta" for device in distinct):
        raise ValueError("the model is on meta, and has no values: load it, then make the Mesh")
    if len(distinct) > 1:
        return HOST, f"the model is on several devices ({', '.join(map(str, distinct))})"
    (device,) = distinct
    if device.type == "cpu":
        return HOST, ""
    if device.type != "cuda" or torch.version.hip:  # ROCm calls its devices "cuda", too
        return HOST, f"{device} is no NVIDIA GPU"
    obstacle = _find_obstacle(device)
    return (HOST, obstacle) if obstacle else (device, "")


def wait_for(devices: Iterable[torch.device]) -> None:
    """Blocks until the current stream of each device has finished its work."""
    for device in set(devices) - {HOST}:
        backend = getattr(torch, device.type, None)
        if backend is not None and hasattr(backend, "current_stream"):
            backend.current_stream(device).synchronize()


@functools.cache
def _find_obstacle(device: torch.device) -> str:
    """Returns why the library's kernels cannot run on this GPU; empty if they can.

    It asks the library to connect a dummy model of one element to a daemon that does not exist. The
    library tests its kernels before it connects, and refuses the call if they fail.
    """
    value = torch.zeros(1, dtype=torch.float32, device=device)
    address, handle = ctypes.c_void_p(value.data_ptr()), ctypes.c_void_p()
    weights = c.Weights(data=ctypes.addressof(address), count=1)
    weights.stream = torch.cuda.current_stream(device).cuda_stream
    options = c.Options(run_id=b"trial", socket_path=os.devnull.encode())
    options.memory = c.CUDA
    options.counts_steps = options.is_transfer = 1  # so that it does not wait for the daemon
    library = _library.library()
    status = library.weightmesh_enter(options, c.Tensor(name=b"x"), weights, None, handle)
    why: str = _library.message(handle) if status == c.REFUSED else ""
    library.weightmesh_detach(handle)
    return why.replace("options.memory is WEIGHTMESH_CUDA, and ", "")
