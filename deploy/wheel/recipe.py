"""The recipe of both wheels: compile with the first toolchain that works, try the result, pack."""

from __future__ import annotations

import abc
import base64
import hashlib
import os
import re
import shlex
import shutil
import sys
import tempfile
import textwrap
import zipfile
from pathlib import Path
from typing import Mapping

import toolchains
from bundle import Bundle
from toolchains import BuildError, Toolchain

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
(VERSION,) = re.findall(
    r"(?m)^project\(weightmesh VERSION ([\d.]+)", (ROOT / "CMakeLists.txt").read_text("utf-8")
)


class Wheel(abc.ABC):
    """The public methods are the hooks of PEP 517, which pip calls."""

    package: str
    metadata: str  # the lines of METADATA that differ between the wheels
    scripts: Mapping[str, str]
    targets: tuple[str, ...]  # of CMake
    definitions: Mapping[str, str]  # for CMake

    @abc.abstractmethod
    def _fill(self, package: Path, licences: Path, build: Path, toolchain: Toolchain) -> None:
        """Makes the folder `package` from a build. Raises BuildError if the result does not run."""

    def get_requires_for_build_wheel(self, config_settings: object = None) -> list[str]:
        if sys.platform != "linux":
            sys.exit("weightmesh runs on Linux only")
        return toolchains.requirements()

    def prepare_metadata_for_build_wheel(
        self, metadata_directory: str, config_settings: object = None
    ) -> str:
        info = Path(metadata_directory, f"{self.package}-{VERSION}.dist-info")
        (info / "licenses").mkdir(parents=True)
        for licence in ("LICENSE", "deploy/debian/copyright"):
            shutil.copy(ROOT / licence, info / "licenses")
        (info / "METADATA").write_text(
            f"Metadata-Version: 2.1\nName: {self.package.replace('_', '-')}\nVersion: {VERSION}\n"
            "Requires-Python: >=3.8\nClassifier: Operating System :: POSIX :: Linux\n"
            + self.metadata
        )
        scripts = "".join(f"{name} = {function}\n" for name, function in self.scripts.items())
        (info / "entry_points.txt").write_text(f"[console_scripts]\n{scripts}")
        return info.name

    def build_wheel(
        self,
        wheel_directory: str,
        config_settings: object = None,
        metadata_directory: str | None = None,
    ) -> str:
        failures: list[str] = []
        for toolchain in toolchains.candidates(failures):
            print(f"Building {self.package} with {toolchain.name}", flush=True)
            try:
                with tempfile.TemporaryDirectory(prefix="weightmesh-wheel-") as work:
                    return self._build_with(toolchain, Path(work), Path(wheel_directory))
            except BuildError as error:
                failures.append(f"With {toolchain.name}:\n{textwrap.indent(str(error), '    ')}")
        fix = "Mend one of these, or install wheels from another machine (deploy/wheel/README.md)"
        sys.exit("\n\n".join([f"No toolchain can build {self.package}.", *failures, fix]))

    def build_sdist(self, sdist_directory: str, config_settings: object = None) -> str:
        sys.exit("weightmesh has no source distribution: install it from the git repository")

    def _build_with(self, toolchain: Toolchain, work: Path, wheels: Path) -> str:
        build = self._compile(toolchain, ROOT / "build" if os.access(ROOT, os.W_OK) else work)
        tree = work / "tree"
        info = tree / self.prepare_metadata_for_build_wheel(str(tree))
        self._fill(tree / self.package, info / "licenses", build, toolchain)
        tag = f"py3-none-{toolchain.wheel_platform}"
        (info / "WHEEL").write_text(
            f"Wheel-Version: 1.0\nGenerator: weightmesh ({toolchain.name})\n"
            f"Root-Is-Purelib: false\nTag: {tag}\n"
        )
        name = f"{self.package}-{VERSION}-{tag}.whl"
        _pack(tree, info, wheels / name)
        return name

    def _compile(self, toolchain: Toolchain, builds: Path) -> Path:
        """Returns a folder in `builds`. A later build with the same options goes on there."""
        options = [f"-DWEIGHTMESH_{off}=OFF" for off in ("BUILD_EXAMPLES", "BUILD_TESTS", "WERROR")]
        options += [f"-D{k}={v}" for k, v in {**self.definitions, **toolchain.definitions}.items()]
        options += shlex.split(os.environ.get("CMAKE_ARGS", ""))
        # CMake remembers these from its first run.
        remembered = [toolchain.environment.get(k) for k in ("CC", "CXX", "CXXFLAGS", "LDFLAGS")]
        digest = hashlib.sha256(repr((ROOT, options, remembered)).encode()).hexdigest()
        build = builds / f"wheel-{self.package}-{digest[:8]}"
        options.append("-UCMAKE_MAKE_PROGRAM")  # a ninja from PyPI is elsewhere in each build
        try:
            toolchain.run("cmake", "-S", ROOT, "-B", build, "--preset=release", *options)
        except BuildError:
            shutil.rmtree(build, ignore_errors=True)  # it remembers the libraries that were too old
            raise
        jobs = toolchains.compilers_at_once()
        toolchain.run("cmake", "--build", build, "--parallel", jobs, "--target", *self.targets)
        return build


class PackageWheel(Wheel):
    """The Python package, and the library with its kernels."""

    package = "weightmesh"
    metadata = (
        "Classifier: Typing :: Typed\nLicense: Apache-2.0\n"
        "Summary: Trains one model on many machines by averaging weights instead of gradients\n"
        "Provides-Extra: daemon\n"
        f'Requires-Dist: weightmesh-daemon=={VERSION}; extra == "daemon"\n'
    )
    scripts = {"weightmesh": "weightmesh.launcher.main:main"}
    targets = ("weightmesh",)
    definitions = {"WEIGHTMESH_CLIENT_ONLY": "ON", "WEIGHTMESH_PYTHON_FOLDER": "."}

    def _fill(self, package: Path, licences: Path, build: Path, toolchain: Toolchain) -> None:
        toolchain.run("cmake", "--install", build, "--component=python", "--prefix", package.parent)
        library = package / "libweightmesh.so"
        toolchain.run("strip", library)
        if toolchain.prefix:
            toolchain.run("patchelf", "--remove-rpath", library)
        # A Python from a cluster's module starts only in the user's own environment.
        load = "import ctypes, sys; ctypes.CDLL(sys.argv[1])"
        Toolchain("Python", {}, os.environ).run(sys.executable, "-c", load, library)


class DaemonWheel(Wheel):
    """The daemon and its command line tool. Libraries from conda-forge go into the wheel."""

    package = "weightmesh_daemon"
    metadata = (
        "License: Apache-2.0; the licences of the libraries are in the folder licenses\n"
        "Summary: The daemon of weightmesh and its command line tool, with their libraries\n"
    )
    targets = "weightmeshd", "weightmeshctl"
    scripts = {program: f"weightmesh_daemon:{program}" for program in targets}
    definitions = {"WEIGHTMESH_CUDA_ARCHITECTURES": "75"}  # the linker drops the kernels

    def _fill(self, package: Path, licences: Path, build: Path, toolchain: Toolchain) -> None:
        (package / "bin").mkdir(parents=True)
        shutil.copy(HERE / self.package / "__init__.py", package)
        for program in self.targets:
            toolchain.run("strip", "-o", package / "bin" / program, build / "bin" / program)
        if toolchain.prefix:
            Bundle(package, toolchain, toolchain.prefix).fill(licences)
        for program in self.targets:
            toolchain.run(package / "bin" / program, "--version")


def _pack(tree: Path, info: Path, wheel: Path) -> None:
    """Equal files give an equal wheel: all have the same time."""
    record_name = f"{info.name}/RECORD"
    record = ""
    with zipfile.ZipFile(wheel, "w") as archive:

        def add(name: str, content: bytes) -> None:
            entry = zipfile.ZipInfo(name)
            entry.external_attr = (0o100755 if "/bin/" in name else 0o100644) << 16
            archive.writestr(entry, content, zipfile.ZIP_DEFLATED)

        for file in sorted(each for each in tree.rglob("*") if each.is_file()):
            name, content = str(file.relative_to(tree)), file.read_bytes()
            add(name, content)
            digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode()
            record += f"{name},sha256={digest.rstrip('=')},{len(content)}\n"
        add(record_name, f"{record}{record_name},,\n".encode())
