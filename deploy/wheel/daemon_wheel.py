"""The build backend (PEP 517) of the wheel weightmesh-daemon, which pip calls.

Its settings (pip's --config-settings):
  build=FOLDER    take the programs of that build, instead of compiling them
  portable=yes    fail unless the wheel runs on every Linux with glibc 2.35

With conda-forge's UCX the wheel brings all its libraries. If micromamba cannot fetch that, the
wheel has only the programs, which then use the libraries of this machine.
"""

from __future__ import annotations

import base64
import hashlib
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path
from typing import Mapping

from bundle import Bundle, glibc_minor

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
NAME = "weightmesh_daemon"
PROGRAMS = "weightmeshd", "weightmeshctl"
GLIBC_MINOR_MAX = 35
_BYTES_PER_COMPILER = 2 << 30


def _version() -> str:
    text = (ROOT / "CMakeLists.txt").read_text(encoding="utf-8")
    (version,) = re.findall(r"^project\(weightmesh VERSION ([\d.]+)", text, re.MULTILINE)
    return str(version)


def _require_packages(*sections: str) -> None:
    """On Debian and its relatives. Elsewhere CMake says what is missing."""
    if shutil.which("dpkg-query") is None:
        return
    listing = [str(ROOT / "deploy/install_packages.sh"), "--print", *sections]
    wanted = subprocess.check_output(listing, text=True).split()
    query = ["dpkg-query", "-W", "-f", "${db:Status-Status} ${Package}\n"]
    states = subprocess.check_output(query, text=True).splitlines()
    if missing := sorted({name for name in wanted if f"installed {name}" not in states}):
        sys.exit(
            "To build the daemon, install these packages first; a finished wheel needs none:\n"
            f"    sudo apt-get install {' '.join(missing)}"
        )


def _compile() -> Path:
    _require_packages("build and run")
    build = ROOT / "build/wheel-daemon"
    options = ["-DWEIGHTMESH_BUILD_TESTS=OFF", "-DWEIGHTMESH_WERROR=OFF"]
    options += shlex.split(os.environ.get("CMAKE_ARGS", ""))
    subprocess.run(["cmake", "--preset", "release", "-B", build, *options], cwd=ROOT, check=True)
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    jobs = max(1, min(len(os.sched_getaffinity(0)), memory // _BYTES_PER_COMPILER))
    environment = {"CMAKE_BUILD_PARALLEL_LEVEL": str(jobs), **os.environ}
    subprocess.run(["cmake", "--build", build, "--target", *PROGRAMS], env=environment, check=True)
    return build


def _fetch_ucx(folder: Path) -> str:
    """Installs the UCX of the image for GPUs there. Returns why that has failed, or nothing."""
    if shutil.which("micromamba") is None:
        return "micromamba is not installed"
    command = ["micromamba", "create", "--quiet", "--yes", "--override-channels"]
    command += ["--channel=conda-forge", f"--file={ROOT}/deploy/docker/gpu_packages.txt"]
    # The libraries seek files under the prefix, so it must be one where only root can write.
    command += [f"--prefix={folder}", "--relocate-prefix=/usr"]
    return "micromamba has failed" if subprocess.call(command) else ""


def _add_libraries(package: Path, licences: Path, ucx: Path, must_be_portable: bool) -> str:
    """Returns the wheel's platform."""
    problem = _fetch_ucx(ucx) if shutil.which("dpkg-query") else "this machine is no Debian"
    if problem and must_be_portable:
        sys.exit(f"The wheel needs Debian's libraries and conda-forge's UCX, but {problem}")
    if problem:
        print(f"The wheel is for this machine only, and uses its UCX: {problem}", file=sys.stderr)
        return f"linux_{platform.machine()}"
    _require_packages("wheels")
    bundle = Bundle(package, licences, ucx)
    bundle.fill()
    minor = glibc_minor(bundle.binaries)
    if must_be_portable and minor > GLIBC_MINOR_MAX:
        sys.exit(f"The wheel needs glibc 2.{minor}, not 2.{GLIBC_MINOR_MAX}: build it on Debian 12")
    return f"manylinux_2_{minor}_{platform.machine()}"


def _write_metadata(info: Path, tag: str) -> None:
    (info / "METADATA").write_text(
        f"Metadata-Version: 2.1\nName: weightmesh-daemon\nVersion: {_version()}\n"
        "Summary: The daemon of weightmesh and its command line tool, with their libraries\n"
        "License: Apache-2.0; the licences of the libraries are in the folder licenses\n"
        "Requires-Python: >=3.8\nClassifier: Operating System :: POSIX :: Linux\n"
    )
    (info / "WHEEL").write_text(
        f"Wheel-Version: 1.0\nGenerator: daemon_wheel\nRoot-Is-Purelib: false\nTag: {tag}\n"
    )
    scripts = "".join(f"{program} = {NAME}:{program}\n" for program in PROGRAMS)
    (info / "entry_points.txt").write_text(f"[console_scripts]\n{scripts}")


def _pack(tree: Path, info: Path, wheel: Path) -> None:
    """Equal files give an equal wheel: all have the same time."""
    record_name = f"{info.name}/RECORD"
    record = ""
    with zipfile.ZipFile(wheel, "w") as archive:

        def add(name: str, content: bytes) -> None:
            entry = zipfile.ZipInfo(name)
            entry.external_attr = (0o100755 if name.startswith(f"{NAME}/bin/") else 0o100644) << 16
            archive.writestr(entry, content, zipfile.ZIP_DEFLATED)

        for file in sorted(each for each in tree.rglob("*") if each.is_file()):
            name, content = str(file.relative_to(tree)), file.read_bytes()
            add(name, content)
            digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode()
            record += f"{name},sha256={digest.rstrip('=')},{len(content)}\n"
        add(record_name, f"{record}{record_name},,\n".encode())


def build_wheel(
    wheel_directory: str,
    config_settings: Mapping[str, str] | None = None,
    metadata_directory: str | None = None,
) -> str:
    """Returns the name of the new file."""
    settings = config_settings or {}
    build = Path(settings["build"]) if "build" in settings else _compile()
    with tempfile.TemporaryDirectory(prefix="weightmesh-wheel-") as work:
        tree = Path(work, "tree")
        package, info = tree / NAME, tree / f"{NAME}-{_version()}.dist-info"
        for folder in (package / "bin", info / "licenses"):
            folder.mkdir(parents=True)
        shutil.copy(HERE / NAME / "__init__.py", package)
        for licence in ("LICENSE", "deploy/debian/copyright"):
            shutil.copy(ROOT / licence, info / "licenses")
        for name in PROGRAMS:
            subprocess.run(
                ["strip", "-o", package / "bin" / name, build / "bin" / name], check=True
            )
        must_be_portable = settings.get("portable") == "yes"
        where = _add_libraries(package, info / "licenses", Path(work, "ucx"), must_be_portable)
        _write_metadata(info, f"py3-none-{where}")
        wheel = Path(wheel_directory, f"{NAME}-{_version()}-py3-none-{where}.whl")
        _pack(tree, info, wheel)
    return wheel.name


def build_sdist(sdist_directory: str, config_settings: Mapping[str, str] | None = None) -> str:
    sys.exit("The daemon has no source distribution: install it from the git repository")
