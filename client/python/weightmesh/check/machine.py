"""The first check of `weightmesh check`: the versions, the hardware, and the machine's limits.

The versions and the hardware become *facts*, which head the report. For the limits, such as that on
open files, it starts a daemon and asks `weightmeshctl doctor`.

Some facts are recorded twice: first a provisional value, and then the full one. So the report says
something even if the step between them crashes or hangs.
"""

from __future__ import annotations

import collections
import contextlib
import importlib.metadata
import os
import platform
import re
import shutil
from pathlib import Path

from .._base.version import VERSION
from .._native.library import library
from . import groups
from .context import Context
from .driver import find_driver
from .results import NotTested, Recorder

_PACKAGES = "torch", "numpy", "transformers", "accelerate", "trl", "lightning"
# The names of doctor's checks that count here. Its others concern other daemons, or the temporary
# folder of this one.
_LIMITS = "locked memory", "open files", "process limits"


def check_machine(context: Context) -> None:
    recorder = context.recorder

    def check() -> str:
        recorder.fact("weightmesh", VERSION)
        _record_system(recorder)
        library_version = library().weightmesh_version().decode()
        recorder.fact("weightmesh", f"{VERSION}, library {library_version}")
        daemon = context.start_daemon("--paths=tcp,stream", "--insecure-tcp-weights")
        recorder.progress("waiting for doctor")
        found = daemon.examine()
        recorder.fact("daemon", f"{found.daemon_version}, UCX {found.ucx_version}")
        devices = ", ".join(found.rdma_devices)
        option = "it is not encrypted, so a job uses it only with --trusted-fabric"
        recorder.fact("RDMA", f"{devices}; {option}" if devices else "no device")
        problems = [f"{name}: {text}" for name, text in found.problems.items() if name in _LIMITS]
        if problems:
            raise RuntimeError(". ".join(problems))
        return "the limits on open files, address space and file size suffice"

    recorder.run(groups.MACHINE, check)
    _record_gpus(recorder)  # It comes last, because a broken driver may hang.


def _record_system(recorder: Recorder) -> None:
    python = [platform.python_version()]
    for name in _PACKAGES:
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            python.append(f"{name} {importlib.metadata.version(name)}")
    recorder.fact("Python", ", ".join(python))
    system = _find(r'^PRETTY_NAME="?([^"\n]*)', "/etc/os-release")
    recorder.fact(
        "system", f"{system}, Linux {platform.release()}, {' '.join(platform.libc_ver())}"
    )
    processor = _find(r"^model name\s*: (.*)", "/proc/cpuinfo") or platform.machine()
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    text = f"{len(os.sched_getaffinity(0))} cores of {processor}, {memory / 2**30:.0f} GiB"
    with contextlib.suppress(OSError):  # NCCL needs shared memory, and containers have little.
        text += f", {shutil.disk_usage('/dev/shm').free / 2**30:.1f} GiB free in /dev/shm"
    recorder.fact("CPU", text)


def _record_gpus(recorder: Recorder) -> None:
    recorder.fact("GPU", "the driver has not answered")
    try:
        driver = find_driver()
    except (NotTested, RuntimeError) as error:
        recorder.fact("GPU", str(error))
    else:
        models = (f"{count} x {name}" for name, count in collections.Counter(driver.gpus).items())
        recorder.fact("GPU", f"{', '.join(models)}, driver {driver.version}")


def _find(pattern: str, path: str) -> str:
    """The first group of the pattern's first match in the file. Empty if there is none."""
    with contextlib.suppress(OSError):
        if found := re.search(pattern, Path(path).read_text(errors="replace"), re.MULTILINE):
            return found[1]
    return ""
