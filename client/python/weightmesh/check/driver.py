"""Asks NVIDIA's driver for its version and its GPUs, without PyTorch or the CUDA Toolkit.

`weightmesh check` uses it to describe the machine, and to tell a machine without GPUs, whose GPU
checks are skipped, from one with a broken driver, whose checks fail. It calls the CUDA driver API
through ctypes. A broken driver may hang or crash here, so only worker processes call it.
"""

from __future__ import annotations

import contextlib
import ctypes
from pathlib import Path
from typing import NamedTuple

from .results import NotTested

# Values of CUresult that only mean that there is no GPU.
_CUDA_ERROR_STUB_LIBRARY, _CUDA_ERROR_NO_DEVICE = 34, 100
_CAPABILITY_MAJOR, _CAPABILITY_MINOR = 75, 76  # values of CUdevice_attribute


class Driver(NamedTuple):
    version: str
    gpus: list[str]  # the model and compute capability of each visible GPU


def find_driver() -> Driver:
    """Raises NotTested if there is no driver or no GPU, and RuntimeError if the driver fails."""
    try:
        cuda = ctypes.CDLL("libcuda.so.1")
    except OSError:
        raise NotTested("this machine has no NVIDIA driver") from None
    error = cuda.cuInit(0)
    count, version = ctypes.c_int(), ctypes.c_int()
    error = error or cuda.cuDeviceGetCount(ctypes.byref(count))
    if error not in (0, _CUDA_ERROR_STUB_LIBRARY, _CUDA_ERROR_NO_DEVICE):
        name = ctypes.c_char_p()
        cuda.cuGetErrorName(error, ctypes.byref(name))
        cause = name.value.decode() if name.value else f"error {error}"
        raise RuntimeError(f"the CUDA driver does not start ({cause}); see nvidia-smi")
    if not count.value:
        raise NotTested("the driver shows no GPU; see nvidia-smi and CUDA_VISIBLE_DEVICES")
    cuda.cuDriverGetVersion(ctypes.byref(version))
    major, minor = version.value // 1000, version.value % 1000 // 10  # 12040 is 12.4
    text = f"for CUDA {major}.{minor}"
    with contextlib.suppress(OSError):
        text = f"{Path('/sys/module/nvidia/version').read_text().strip()}, {text}"
    return Driver(text, [_describe_gpu(cuda, ordinal) for ordinal in range(count.value)])


def _describe_gpu(cuda: ctypes.CDLL, ordinal: int) -> str:
    device, major, minor = ctypes.c_int(), ctypes.c_int(), ctypes.c_int()
    name = ctypes.create_string_buffer(256)
    cuda.cuDeviceGet(ctypes.byref(device), ordinal)
    cuda.cuDeviceGetName(name, len(name), device)
    cuda.cuDeviceGetAttribute(ctypes.byref(major), _CAPABILITY_MAJOR, device)
    cuda.cuDeviceGetAttribute(ctypes.byref(minor), _CAPABILITY_MINOR, device)
    return f"{name.value.decode(errors='replace')} (sm_{major.value}{minor.value})"
