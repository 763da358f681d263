"""The toolchains that may build weightmesh's wheels on this machine, and the order of trying them.

The build must work without root, a compiler or the CUDA Toolkit. What is missing is fetched from
conda-forge into a folder called the *prefix*. By default `candidates` offers, in this order:

1. the system's compiler and nvcc, if that is of the right CUDA release;
2. the system's compiler with conda-forge's nvcc;
3. everything from conda-forge, which gives a *portable* (manylinux) wheel;
4. the system's compiler, with CUDA only if CMake finds it.

The variable WEIGHTMESH_TOOLCHAIN and the build's settings can restrict that.

The build backend asks `requirements` what pip must install, and then tries the `candidates`.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import platform
import re
import shutil
import subprocess
import sys
from pathlib import Path
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import conda_forge

USER_ENVIRONMENT = dict(os.environ)  # as pip has given it
_CUDA_MAJOR = 12  # the CUDA release that the wheels are built with; conda_forge.py says why
_BYTES_PER_COMPILER = 2 << 30  # the memory that one compiler process may need
_COMPILERS_MAX = 8  # a container or a login node shows more cores than one user may take
_MEMORY_LIMITS = "/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"
# A portable build sees only these variables. Others, as from a cluster's modules, would lead it to
# this machine's headers and libraries.
_PORTABLE_VARIABLES = re.compile(r"HOME|TMPDIR|XDG_CACHE_HOME|CMAKE_ARGS|(CCACHE|SKBUILD)_\w+")


class Wish(NamedTuple):
    """What the build's settings demand of the toolchain."""

    finished_build: Path | None  # a CMake folder to pack, instead of compiling
    is_portable: bool  # the wheel must run on other machines, too
    processor: str  # on which the result runs
    has_toolchain_file: bool

    @classmethod
    def take_from(cls, settings: dict[str, Any]) -> Wish:
        """Removes the settings that scikit-build-core does not know."""
        finished, portable = settings.pop("build", ""), settings.pop("portable", "no").lower()
        # Tools for cross-builds name the processor in this variable.
        host = os.environ.get("_PYTHON_HOST_PLATFORM") or platform.machine()
        processor = settings.pop("processor", host.rpartition("-")[2])
        is_portable = portable in ("yes", "true", "on", "1")
        if not is_portable and portable not in ("no", "false", "off", "0"):
            sys.exit(f"The setting portable is {portable!r}; give yes or no")
        if processor not in ("x86_64", "aarch64", platform.machine()):
            sys.exit(f"The setting processor is {processor!r}; give x86_64 or aarch64")
        if finished and (is_portable or processor != platform.machine()):
            sys.exit(f"build={finished} packs what is compiled for this machine: leave it out")
        has_file = re.search("(?i)toolchain.file", f"{settings} {os.environ}") is not None
        return cls(Path(finished).resolve() if finished else None, is_portable, processor, has_file)

    @property
    def is_cross(self) -> bool:
        return self.processor != platform.machine()


@dataclasses.dataclass(frozen=True)
class Toolchain:
    """Compilers and libraries: the definitions for CMake, and the environment of its programs.

    `prefix` is conda-forge's folder if everything comes from there, and otherwise None.
    """

    name: str
    definitions: Mapping[str, object]
    environment: Mapping[str, str]
    prefix: Path | None = None
    processor: str = platform.machine()  # on which the result runs

    @property
    def wheel_platform(self) -> str:
        system = f"manylinux_{conda_forge.GLIBC.replace('.', '_')}" if self.prefix else "linux"
        return f"{system}_{self.processor}"


def compilers_at_once() -> str:
    """How many compilers may run in parallel, within the cores and the memory of this process."""
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    for limit in _MEMORY_LIMITS:
        with contextlib.suppress(OSError, ValueError):
            memory = min(memory, int(Path(limit).read_text()))
    fitting = min(len(os.sched_getaffinity(0)), memory // _BYTES_PER_COMPILER, _COMPILERS_MAX)
    return os.environ.get("CMAKE_BUILD_PARALLEL_LEVEL") or str(max(1, fitting))


def _choice(wish: Wish) -> str:
    """Which toolchains may be used: "auto", "system" or "conda-forge"."""
    choice = os.environ.get("WEIGHTMESH_TOOLCHAIN") or "auto"
    if choice not in ("auto", "system", "conda-forge"):
        sys.exit(f"WEIGHTMESH_TOOLCHAIN is {choice!r}; give auto, system or conda-forge")
    if wish.is_portable and choice == "system":
        sys.exit("portable=yes needs conda-forge's toolchain: unset WEIGHTMESH_TOOLCHAIN")
    if wish.is_portable:
        return "conda-forge"
    if wish.is_cross and choice == "auto":  # the system's compiler needs a toolchain file
        return "system" if wish.has_toolchain_file else "conda-forge"
    return choice


def _is_of_our_cuda(nvcc: str) -> bool:
    try:
        return f"release {_CUDA_MAJOR}." in subprocess.check_output([nvcc, "--version"], text=True)
    except (OSError, subprocess.CalledProcessError):
        return False


def _has_compiler() -> bool:
    return bool(os.environ.get("CXX")) or any(map(shutil.which, ("c++", "g++", "clang++")))


def requirements(wish: Wish) -> list[str]:
    """What pip must install to get the toolchains."""
    may_fetch = not wish.finished_build and _choice(wish) != "system"
    return [conda_forge.FETCHER] if may_fetch and conda_forge.serves_this_machine() else []


def _compiler(prefix: Path, name: str, processor: str = platform.machine()) -> Path:
    return prefix / f"bin/{processor}-conda-linux-gnu-{name}"


def _fetched_nvcc() -> dict[str, object]:
    """CMake's definitions for conda-forge's nvcc.

    It gets conda-forge's g++ and headers, because the system's may be too new for it.
    """
    prefix = conda_forge.fetch("cuda")
    return {
        "WEIGHTMESH_CUDA": "ON",
        "WEIGHTMESH_CUDA_INCLUDE": next(prefix.glob("targets/*/include")),
        "WEIGHTMESH_NVCC": prefix / "bin/nvcc",
        "WEIGHTMESH_NVCC_FLAGS": f"-ccbin={_compiler(prefix, 'g++')}",
    }


def _portable(nvcc: Mapping[str, object], wish: Wish) -> Toolchain:
    """The toolchain that takes nothing from this machine, so that the wheel runs on others.

    A cross-build takes its compiler from another prefix. nvcc stays the same, because the GPU
    kernels are the same for every processor.
    """
    prefix, processor = conda_forge.fetch(), wish.processor
    compilers = conda_forge.fetch(processor) if wish.is_cross else prefix
    target = compilers / f"{processor}-conda-linux-gnu"
    definitions = {
        **nvcc,
        "CMAKE_C_COMPILER": _compiler(compilers, "gcc", processor),
        "CMAKE_CXX_COMPILER": _compiler(compilers, "g++", processor),
        "CMAKE_CXX_FLAGS": f'-isystem "{prefix}/include"',
        "CMAKE_CXX_STANDARD_LIBRARIES": "-ldl -lrt",  # part of libc only from glibc 2.34 on
        "CMAKE_DISABLE_FIND_PACKAGE_PkgConfig": "ON",
        "CMAKE_EXE_LINKER_FLAGS": "-Wl,--as-needed,-z,relro,-z,now",
        "CMAKE_FIND_ROOT_PATH": f"{prefix};{target}/sysroot",
        "CMAKE_FIND_ROOT_PATH_MODE_INCLUDE": "ONLY",
        "CMAKE_FIND_ROOT_PATH_MODE_LIBRARY": "ONLY",
        "CMAKE_FIND_ROOT_PATH_MODE_PACKAGE": "ONLY",
        "CMAKE_PREFIX_PATH": prefix,
        "CMAKE_SHARED_LINKER_FLAGS": "-Wl,--as-needed,-z,defs",
        # Use conda-forge's own linker, and none that this machine has.
        "WEIGHTMESH_MOLD": "OFF",
    }
    if processor != platform.machine():
        definitions.update(CMAKE_SYSTEM_NAME="Linux", CMAKE_SYSTEM_PROCESSOR=processor)
    environment = {k: v for k, v in os.environ.items() if _PORTABLE_VARIABLES.fullmatch(k)}
    environment.update(LC_ALL="C", PATH=f"{prefix}/bin:{target}/bin:{os.defpath}")
    return Toolchain("conda-forge's toolchain", definitions, environment, prefix, processor)


def candidates(wish: Wish, failures: list[str]) -> Iterator[Toolchain]:
    """Yields the toolchains in the order in which they should be tried.

    It is lazy, so it fetches from conda-forge only if the earlier ones have failed. If that is not
    possible, the reason is appended to `failures`.
    """
    choice, processor = _choice(wish), wish.processor
    if wish.finished_build:
        yield Toolchain("a finished build", {}, os.environ, processor=processor)
        return
    tries_system = choice == "auto" and _has_compiler()
    nvcc = shutil.which("nvcc") or "/usr/local/cuda/bin/nvcc"
    if tries_system and _is_of_our_cuda(nvcc):
        definitions = {"WEIGHTMESH_CUDA": "ON", "WEIGHTMESH_NVCC": nvcc}
        yield Toolchain("the system's toolchain and nvcc", definitions, os.environ)
    if choice != "system":
        try:
            fetched = _fetched_nvcc()
            if tries_system:
                name = "the system's toolchain and conda-forge's nvcc"
                yield Toolchain(name, fetched, os.environ)
            yield _portable(fetched, wish)
        except conda_forge.FetchError as error:
            failures.append(f"Cannot fetch from conda-forge: {error}")
            print(failures[-1], flush=True)
    if tries_system or choice == "system":
        definitions = {"WEIGHTMESH_CUDA": "AUTO"}
        yield Toolchain("the system's toolchain", definitions, os.environ, processor=processor)
