"""Lists this machine's GPUs, so that `weightmesh run` can divide them among the scripts it starts.

The first of these sources that applies is used:

1. CUDA_VISIBLE_DEVICES or HIP_VISIBLE_DEVICES, if the user has set it.
2. `nvidia-smi -L`, if a GPU is partitioned into MIG instances.
3. The driver's own count. The files in /dev do not show it under WSL2, ROCm or MIG.
"""

from __future__ import annotations

import contextlib
import importlib.util
import re
import subprocess
import sys
from pathlib import Path
from collections.abc import Mapping

_ANSWER_SECONDS_MAX = 60  # a driver can be slow to initialize, but it may also hang
# Counts the GPUs. It runs in a process of its own, because a driver starts threads, and may crash.
_COUNT = """
import ctypes, sys
count = ctypes.c_int()
for name in sys.argv[1:]:
    try:
        driver = ctypes.CDLL(name)
    except OSError:
        continue
    if hasattr(driver, "hipGetDeviceCount"):
        driver.hipGetDeviceCount(ctypes.byref(count))
    elif driver.cuInit(0) == 0:
        driver.cuDeviceGetCount(ctypes.byref(count))
    if count.value:
        break
print("GPUs:", count.value)
"""


def variable(environment: Mapping[str, str]) -> str:
    """The variable that selects GPUs. ROCm reads CUDA's only while its own is not set."""
    return f"{'HIP' if environment.get('HIP_VISIBLE_DEVICES') else 'CUDA'}_VISIBLE_DEVICES"


def _output(environment: Mapping[str, str], *command: str) -> str:
    """The command's output, or an empty string if it fails or hangs."""
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        return subprocess.check_output(
            command,
            env=environment,
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            timeout=_ANSWER_SECONDS_MAX,
        ).decode(errors="replace")
    return ""


def visible(environment: Mapping[str, str]) -> list[str]:
    """The usable GPUs, each as a value for variable()."""
    if (given := environment.get(variable(environment))) is not None:
        return [name for name in given.split(",") if name]
    # CUDA does not count all MIG instances, and they have UUIDs instead of numbers.
    if "MIG-" in (listed := _output(environment, "nvidia-smi", "-L")):
        # Take each MIG instance, and each GPU whose line is not followed by instances.
        return re.findall(r"UUID: (MIG-[^)]+|GPU-[^)]+(?=\)(?!\s+MIG )))", listed)
    torch = importlib.util.find_spec("torch")  # PyTorch for ROCm ships its own HIP library
    bundled = (
        Path(torch.origin).parent.glob("lib/libamdhip64.so*") if torch and torch.origin else ()
    )
    drivers = *map(str, bundled), "libcuda.so.1", "libamdhip64.so"
    text = _output(environment, sys.executable, "-I", "-S", "-c", _COUNT, *drivers)
    found = re.search(r"GPUs: (\d+)", text)
    return [str(k) for k in range(int(found[1]) if found else 0)]
