"""The toolchains that may build weightmesh's wheels on this machine, and the order of trying them.

The build must work without root, a compiler or the CUDA Toolkit. What is missing is fetched from
conda-forge into a folder called the *prefix*. By default `candidates` offers, in this order:

1. the system's compiler and nvcc, if that is of the right CUDA release;
2. the system's compiler with conda-forge's nvcc;
3. everything from conda-forge, which gives a *portable* (manylinux) wheel;
4. the system's compiler, with CUDA only if CMake finds it.

The variable WEIGHTMESH_TOOLCHAIN and the build's settings can restrict that.

The build backend asks `requirements` what pip must install, and then tries the `candidates` until
one raises no BuildError. In the settings, `finished_build` names a CMake folder to pack instead of
compiling, `is_portable` demands the third toolchain, and `is_cross` says that `processor` is not
this machine's.
"""

from __future__ import annotations

import collections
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

import conda_forge
from build_settings import Settings

_CMAKE_MIN = 4, 4
_CUDA_MAJOR = 12  # the CUDA release that the wheels are built with; conda_forge.py says why
_BYTES_PER_COMPILER = 2 << 30  # the memory that one compiler process may need
_COMPILERS_MAX = 8  # a container or a login node shows more cores than one user may take
_MEMORY_LIMITS = "/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"
_ERROR_LINES_MAX = 20
# A portable build sees only these variables. Others, as from a cluster's modules, would lead it to
# this machine's headers and libraries.
_PORTABLE_VARIABLES = re.compile(r"HOME|TMPDIR|XDG_CACHE_HOME|CCACHE_\w+")


class BuildError(Exception):
    """A toolchain has failed. The text has the last lines of the failing program."""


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

    def run(self, *command: str | Path) -> None:
        """Runs a program, and passes its output on meanwhile. Raises BuildError if it fails."""
        last: collections.deque[str] = collections.deque(maxlen=_ERROR_LINES_MAX)
        try:
            child = subprocess.Popen(
                command, env=self.environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
            )
        except OSError as error:
            raise BuildError(str(error)) from error
        with child:
            for line in child.stdout or ():
                text = line.decode(errors="replace")
                print(text, end="", flush=True)
                if text.strip() and not text.startswith(("-- ", "[")):  # not mere progress
                    last.append(text)
        if child.returncode:
            raise BuildError(f"{''.join(last)}{command[0]} ends with status {child.returncode}")

    def output(self, *command: str | Path) -> str:
        return subprocess.check_output(command, env=self.environment, text=True)


def compilers_at_once() -> str:
    """How many compilers may run in parallel, within the cores and the memory of this process."""
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    for limit in _MEMORY_LIMITS:
        with contextlib.suppress(OSError, ValueError):
            memory = min(memory, int(Path(limit).read_text()))
    fitting = min(len(os.sched_getaffinity(0)), memory // _BYTES_PER_COMPILER, _COMPILERS_MAX)
    return os.environ.get("CMAKE_BUILD_PARALLEL_LEVEL") or str(max(1, fitting))


def _choice(settings: Settings) -> str:
    """Which toolchains may be used: "auto", "system" or "conda-forge"."""
    choice = os.environ.get("WEIGHTMESH_TOOLCHAIN") or "auto"
    if choice not in ("auto", "system", "conda-forge"):
        sys.exit(f"WEIGHTMESH_TOOLCHAIN is {choice!r}; give auto, system or conda-forge")
    if settings.is_portable and choice == "system":
        sys.exit("portable=yes needs conda-forge's toolchain: unset WEIGHTMESH_TOOLCHAIN")
    if settings.is_portable:
        return "conda-forge"
    if settings.is_cross and choice == "auto":  # the system's compiler needs a toolchain file
        has_own = any("CMAKE_TOOLCHAIN_FILE" in each for each in settings.configure_options)
        return "system" if has_own else "conda-forge"
    return choice


def _release(program: str) -> tuple[int, int]:
    """The program's major and minor version, or zeros if it does not run."""
    try:
        text = subprocess.check_output([program, "--version"], stderr=subprocess.DEVNULL)
    except (OSError, subprocess.CalledProcessError):
        return 0, 0
    found = re.search(rb"(\d+)\.(\d+)", text)
    return (int(found[1]), int(found[2])) if found else (0, 0)


def _has_compiler() -> bool:
    return bool(os.environ.get("CXX")) or any(map(shutil.which, ("c++", "g++", "clang++")))


def requirements(settings: Settings) -> list[str]:
    """What pip must install for the build."""
    if settings.finished_build:
        return []
    needed = []
    if _choice(settings) != "system" and conda_forge.serves_this_machine():
        needed.append(conda_forge.FETCHER)
    if _choice(settings) != "conda-forge" and _has_compiler():
        if _release("cmake") < _CMAKE_MIN:
            needed.append("cmake>={}.{}".format(*_CMAKE_MIN))
        if not any(_release("ninja")):  # (0, 0): it is missing
            needed.append("ninja")
    return needed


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


def _portable(nvcc: Mapping[str, object], settings: Settings) -> Toolchain:
    """The toolchain that takes nothing from this machine, so that the wheel runs on others.

    A cross-build takes its compiler from another prefix. nvcc stays the same, because the GPU
    kernels are the same for every processor.
    """
    prefix, processor = conda_forge.fetch(), settings.processor
    compilers = conda_forge.fetch(processor) if settings.is_cross else prefix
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


def candidates(settings: Settings, failures: list[str]) -> Iterator[Toolchain]:
    """Yields the toolchains in the order in which they should be tried.

    It is lazy, so it fetches from conda-forge only if the earlier ones have failed. If that is not
    possible, the reason is appended to `failures`.
    """
    choice, processor = _choice(settings), settings.processor
    if settings.finished_build:
        yield Toolchain("a finished build", {}, os.environ, processor=processor)
        return
    tries_system = choice == "auto" and _has_compiler()
    nvcc = shutil.which("nvcc") or "/usr/local/cuda/bin/nvcc"
    if tries_system and _release(nvcc)[0] == _CUDA_MAJOR:
        definitions = {"WEIGHTMESH_CUDA": "ON", "WEIGHTMESH_NVCC": nvcc}
        yield Toolchain("the system's toolchain and nvcc", definitions, os.environ)
    if choice != "system":
        try:
            fetched = _fetched_nvcc()
            if tries_system:
                name = "the system's toolchain and conda-forge's nvcc"
                yield Toolchain(name, fetched, os.environ)
            yield _portable(fetched, settings)
        except conda_forge.FetchError as error:
            failures.append(f"Cannot fetch from conda-forge: {error}")
            print(failures[-1], flush=True)
    if tries_system or choice == "system":
        definitions = {"WEIGHTMESH_CUDA": "AUTO"}
        yield Toolchain("the system's toolchain", definitions, os.environ, processor=processor)
