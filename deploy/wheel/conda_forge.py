"""Fetches compilers, nvcc and libraries from conda-forge into the user's cache, without root.

The files in locks/ fix each download by its SHA-256. As a program, which needs py-rattler:

  conda_forge.py PREFIX FILE.lock           installs the files of a lock
  conda_forge.py PREFIX PACKAGE...          installs the newest releases of any packages
  conda_forge.py --lock HOST [TARGET]       locks the newest files for a build on the processor
                                            HOST, or of its compiler for a processor or for cuda
"""

# The wheels are built with these packages if the machine's own compiler or libraries do not
# do, or if the wheel must be portable. They are installed into a folder called the *prefix*. A
# *lock* lists the exact files, and the *fetcher* is py-rattler, a client library for conda.
#
# A build calls `fetch`. Unless the prefix has the file "complete", that runs this file as a child
# program, which calls `_install`. `_write_lock` is for maintainers. A *record* is rattler's
# description of one package file, and the *host* is the processor of the building machine.
# The compiler for another *target* than the host needs another GCC, so it has a prefix of its own.

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import hashlib
import importlib
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

GLIBC = "2.28"  # the oldest that the wheels must run on
FETCHER = "py-rattler==0.25.0"
_CHANNEL_VARIABLE = "WEIGHTMESH_CONDA_CHANNEL"
_HERE = Path(__file__).resolve().parent
_PLATFORMS = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}
_CROSS_PACKAGES = "gxx_impl_{platform}>=15", "sysroot_{platform}=" + GLIBC
# What CUDA 12 compiles loads on drivers from 525 on, and on the V100. CUDA 13 needs driver 580.
_CUDA_PACKAGES = (
    "cuda-crt-dev_{platform}=12.9",
    "cuda-cudart-dev_{platform}=12.9",
    "cuda-nvcc-dev_{platform}=12.9",
    "cuda-nvcc-tools=12.9",
    "gxx_impl_{platform}=14",  # the newest that this nvcc takes; it only preprocesses the kernels
    "sysroot_{platform}=" + GLIBC,
)


class FetchError(Exception):
    """Says why the packages are not there."""


def serves_this_machine() -> bool:
    return platform.machine() in _PLATFORMS and platform.libc_ver()[0] == "glibc"


def _channel() -> str:
    return os.environ.get(_CHANNEL_VARIABLE) or "conda-forge"


def _lines_of(file: Path) -> list[str]:
    lines = file.read_text(encoding="utf-8").splitlines()
    return [line for line in lines if line and not line.startswith("#")]


def packages_for(host: str, target: str | None = None) -> list[str]:
    """The packages for a build on the processor `host`, or only its compiler for `target`."""
    if target == "cuda":
        return [each.format(platform=_PLATFORMS[host]) for each in _CUDA_PACKAGES]
    if target:
        return [each.format(platform=_PLATFORMS[target]) for each in _CROSS_PACKAGES]
    lists = _HERE / "conda_packages.txt", _HERE.parent / "docker/gpu_packages.txt"
    return [line.format(platform=_PLATFORMS[host]) for file in lists for line in _lines_of(file)]


def lock_of(host: str, target: str | None = None) -> Path:
    """The file that locks those packages."""
    name = f"{host}-for-{target}" if target else host
    return _HERE / f"locks/{name}.lock"


def fetch(target: str | None = None) -> Path:
    """Returns the folder in which the packages are installed. Only the first call downloads.

    With `target` it is another folder, with only a compiler for that processor or for "cuda".
    """
    if not serves_this_machine():
        raise FetchError("its packages need Linux with glibc, on x86-64 or aarch64")
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache").resolve()
    cache /= "weightmesh/conda-forge"
    locked = lock_of(platform.machine(), target)
    if locked.exists():
        wanted, content = [str(locked)], _lines_of(locked)
    else:
        print(f"There is no {locked}, so the build takes the newest packages", flush=True)
        wanted = content = packages_for(platform.machine(), target)
    # The folder is named after its contents, so another list of packages gets another one.
    prefix = cache / hashlib.sha256(" ".join(content).encode()).hexdigest()[:12]
    try:
        cache.mkdir(parents=True, exist_ok=True)
        # Two builds may run at once. This file lock has nothing to do with the locks/ above.
        with open(cache / "lock", "w") as lock:
            with contextlib.suppress(OSError):  # some file systems of clusters have no locks
                fcntl.flock(lock, fcntl.LOCK_EX)
            if not (prefix / "complete").exists():
                _install_in_child(prefix, wanted)
    except OSError as error:
        raise FetchError(f"{error}. Set XDG_CACHE_HOME to a folder with 2.5 GB free") from error
    return prefix


def _install_in_child(prefix: Path, wanted: list[str]) -> None:
    """Runs this file as a program, so that the fetcher's threads are gone before the build."""
    print(f"Fetching compilers and libraries from conda-forge into {prefix}", flush=True)
    shutil.rmtree(prefix, ignore_errors=True)
    command = [sys.executable, __file__, str(prefix), *wanted]
    child = subprocess.run(command, stderr=subprocess.PIPE, text=True)
    if not (prefix / "complete").exists():
        raise FetchError(
            f"{child.stderr.strip() or f'the fetcher ends with status {child.returncode}'}\n"
            f"It needs the network (see https_proxy), or a mirror's URL in {_CHANNEL_VARIABLE}, "
            f"and 2.5 GB in {prefix.parent} (see XDG_CACHE_HOME)"
        )


async def _solve(packages: list[str], host: str, cache: Path) -> list[Any]:
    """Resolves `packages` and their dependencies to the newest records for the processor `host`."""
    rattler = importlib.import_module("rattler")
    # The packages must suit the oldest system that the wheels promise, whatever this one is.
    oldest = {"__glibc": GLIBC, "__linux": "4.18", "__unix": "0"}
    records = await rattler.solve(
        [_channel()],
        [rattler.MatchSpec(package) for package in packages],
        gateway=rattler.Gateway(cache_dir=cache / "index"),
        platforms=[_PLATFORMS[host], "noarch"],
        virtual_packages=[
            rattler.GenericVirtualPackage(rattler.PackageName(name), rattler.Version(version), "0")
            for name, version in oldest.items()
        ],
    )
    return list(records)


def _locked_records(lock: Path) -> list[Any]:
    """The records of a lock. The fetcher refuses a download whose SHA-256 differs from its record.

    Each line of a lock is "SUBDIR/FILE SHA256 LICENCE".
    """
    rattler = importlib.import_module("rattler")
    channel, records = rattler.Channel(_channel()).base_url.rstrip("/"), []
    for line in _lines_of(lock):
        path, digest, licence = line.split(" ", 2)
        subdir, file = path.split("/")
        name, version, build = re.sub(r"\.(conda|tar\.bz2)$", "", file).rsplit("-", 2)
        facts = {"sha256": bytes.fromhex(digest), "license": licence}
        package = rattler.PackageRecord(name, version, build, 0, subdir, **facts)
        records.append(rattler.RepoDataRecord(package, file, f"{channel}/{path}", channel))
    return records


async def _install(prefix: Path, wanted: list[str]) -> None:
    """Installs one lock or some packages. The file "complete" marks a finished prefix."""
    if wanted[0].endswith(".lock"):
        records = _locked_records(Path(wanted[0]))
    else:
        records = await _solve(wanted, platform.machine(), prefix.parent)
    rattler = importlib.import_module("rattler")
    await rattler.install(records, prefix, prefix.parent / "packages", show_progress=False)
    (prefix / "complete").touch()


async def _write_lock(host: str, target: str | None = None) -> None:
    packages = packages_for(host, target)
    with tempfile.TemporaryDirectory() as cache:
        records = await _solve(packages, host, Path(cache))
    lines = [
        "# The files of https://conda.anaconda.org/conda-forge, with SHA-256 and licence.",
        f"# Written by: conda_forge.py --lock {host} {target or ''}".rstrip(),
        f"# For: {' '.join(packages)}",
    ]
    for each in sorted(records, key=lambda record: record.file_name):
        lines.append(f"{each.subdir}/{each.file_name} {each.sha256.hex()} {each.license}")
    lock_of(host, target).write_text("\n".join([*lines, ""]), encoding="utf-8")


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    first, *rest = sys.argv[1:]
    try:
        asyncio.run(_write_lock(*rest) if first == "--lock" else _install(Path(first), rest))
    except Exception as failure:  # the fetcher's errors have no common base
        sys.exit(f"{type(failure).__name__}: {failure}")
    os._exit(0)  # the fetcher's threads may crash an interpreter that shuts down in order
