"""Fetches compilers, nvcc and libraries from conda-forge into the user's cache, without root.

As a program: conda_forge.py PREFIX PACKAGE...
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import hashlib
import importlib
import os
import platform
import shutil
import subprocess
import sys
from pathlib import Path

GLIBC = "2.28"
FETCHER = "py-rattler==0.25.0"  # the last release for Python 3.8
_CHANNEL_VARIABLE = "WEIGHTMESH_CONDA_CHANNEL"
_HERE = Path(__file__).resolve().parent
_PLATFORMS = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}
_CROSS_PACKAGES = "gxx_impl_{platform}=14", "sysroot_{platform}=" + GLIBC


class FetchError(Exception):
    """Says why the packages are not there."""


def serves_this_machine() -> bool:
    return platform.machine() in _PLATFORMS and platform.libc_ver()[0] == "glibc"


def _packages() -> list[str]:
    lists = _HERE / "conda_packages.txt", _HERE.parent / "docker/gpu_packages.txt"
    return [
        line.format(platform=_PLATFORMS[platform.machine()])
        for file in lists
        for line in file.read_text(encoding="utf-8").splitlines()
        if line and not line.startswith("#")
    ]


def fetch(cross_processor: str | None = None) -> Path:
    """Returns the folder in which the packages are installed. Only the first call downloads.

    With `cross_processor` it is another folder, which has only a compiler for that processor.
    """
    if not serves_this_machine():
        raise FetchError("its packages need Linux with glibc, on x86-64 or aarch64")
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache").resolve()
    cache /= "weightmesh/conda-forge"
    packages = _packages()
    if cross_processor:
        packages = [each.format(platform=_PLATFORMS[cross_processor]) for each in _CROSS_PACKAGES]
    prefix = cache / hashlib.sha256(" ".join(packages).encode()).hexdigest()[:12]
    try:
        cache.mkdir(parents=True, exist_ok=True)
        with open(cache / "lock", "w") as lock:
            with contextlib.suppress(OSError):  # some file systems of clusters have no locks
                fcntl.flock(lock, fcntl.LOCK_EX)
            if not (prefix / "complete").exists():
                _install_in_child(prefix, packages)
    except OSError as error:
        raise FetchError(f"{error}. Set XDG_CACHE_HOME to a folder with 1.5 GB free") from error
    return prefix


def _install_in_child(prefix: Path, packages: list[str]) -> None:
    """In a child, so that the fetcher's threads are gone before the build starts programs."""
    print(f"Fetching compilers and libraries from conda-forge into {prefix}", flush=True)
    shutil.rmtree(prefix, ignore_errors=True)
    command = [sys.executable, __file__, str(prefix), *packages]
    child = subprocess.run(command, stderr=subprocess.PIPE, text=True)
    if not (prefix / "complete").exists():
        raise FetchError(
            f"{child.stderr.strip() or f'the fetcher ends with status {child.returncode}'}\n"
            f"It needs the network (see https_proxy), or a mirror's URL in {_CHANNEL_VARIABLE}, "
            f"and 1.5 GB in {prefix.parent} (see XDG_CACHE_HOME)"
        )


async def _install(prefix: Path, packages: list[str]) -> None:
    rattler = importlib.import_module("rattler")
    # The packages must suit the oldest system that the wheels promise, whatever this one is.
    oldest = {"__glibc": GLIBC, "__linux": "4.18", "__unix": "0"}
    records = await rattler.solve(
        [os.environ.get(_CHANNEL_VARIABLE) or "conda-forge"],
        [rattler.MatchSpec(package) for package in packages],
        gateway=rattler.Gateway(cache_dir=prefix.parent / "index"),
        virtual_packages=[
            rattler.GenericVirtualPackage(rattler.PackageName(name), rattler.Version(version), "0")
            for name, version in oldest.items()
        ],
    )
    await rattler.install(records, prefix, prefix.parent / "packages", show_progress=False)
    (prefix / "complete").touch()


if __name__ == "__main__":
    try:
        asyncio.run(_install(Path(sys.argv[1]), sys.argv[2:]))
    except Exception as failure:  # the fetcher's errors have no common base
        sys.exit(f"{type(failure).__name__}: {failure}")
