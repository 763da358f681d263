"""The build backend (PEP 517) of weightmesh's two wheels, which pip calls.

PackageWheel has the Python package and its C++ library, and DaemonWheel has the daemon's programs.
Both are built in the same way:

1. Compile with CMake, using the first toolchain that works (toolchains.py). That is the machine's
   own, or one that is fetched from conda-forge into a folder called its *prefix*.
2. Fill a folder with the wheel's files, and check that the result runs.
3. Pack that folder, with its metadata.

If a step fails with one toolchain, the next one is tried.

pip calls `get_requires_for_build_wheel`, perhaps `prepare_metadata_for_build_wheel`, and then
`build_wheel`. A BuildError means that the next toolchain is tried, while `sys.exit` ends the build.

A toolchain's `prefix` is set only if everything comes from conda-forge. The wheel must then run on
other machines, too. Its `run` executes a program in the toolchain's environment, and raises
BuildError if that fails. In the settings, `finished_build` names a CMake folder to pack instead of
compiling, and `is_cross` says that the wheel is for another processor than this machine's.
"""

from __future__ import annotations

import abc
import base64
import dataclasses
import hashlib
import os
import re
import shutil
import sys
import tempfile
import textwrap
import zipfile
from pathlib import Path
from typing import NamedTuple
from collections.abc import Mapping

import build_settings
import conda_forge
import toolchains
from build_settings import Given, Settings
from bundle import Bundle
from toolchains import BuildError, Toolchain

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
SOURCES = ROOT / "client/python/weightmesh"
LIBRARY = "libweightmesh.so"
(VERSION,) = re.findall(
    r"(?m)^project\(weightmesh VERSION ([\d.]+)", (ROOT / "CMakeLists.txt").read_text("utf-8")
)


class Build(NamedTuple):
    """A folder in which CMake has finished."""

    folder: Path
    toolchain: Toolchain
    settings: Settings

    def copy(self, name: str, target: Path) -> None:
        """Copies a program or library out of the build, and strips it if the settings say so.

        Raises BuildError if it does not fit the processor or the glibc that the wheel promises.
        """
        source, toolchain = self.folder / name, self.toolchain
        if not source.is_file():
            sys.exit(f"{self.folder} has no {name}: build first, and give an absolute path")
        image = source.read_bytes()
        machine = int.from_bytes(image[18:20], "little")  # e_machine in the ELF header
        if self.settings.is_cross and machine != build_settings.ELF_MACHINES[toolchain.processor]:
            raise BuildError(f"{source} is not for {toolchain.processor}: name a cross-compiler")
        # The newest glibc whose symbols it needs is 2.minor.
        minor = max(map(int, re.findall(rb"\0GLIBC_2\.(\d+)", image)), default=0)
        if toolchain.prefix and minor > int(conda_forge.GLIBC.split(".")[1]):
            raise BuildError(f"{source} needs glibc 2.{minor}: give CMake no compiler of your own")
        shutil.copy(source, target)
        # The system's strip knows only its own processor.
        if self.settings.strips and (toolchain.prefix or not self.settings.is_cross):
            toolchain.run("strip", target)


class Wheel(abc.ABC):
    """The public methods are the hooks of PEP 517, which pip calls."""

    package: str  # the name under which it is imported
    metadata: str  # the lines of METADATA that differ between the wheels
    scripts: Mapping[str, str]  # its commands, with their entry points
    targets: tuple[str, ...]  # of CMake
    definitions: Mapping[str, str]  # for CMake

    @abc.abstractmethod
    def _fill(self, package: Path, licences: Path, build: Build) -> None:
        """Makes the folder `package` from a build. Raises BuildError if the result does not run."""

    def _read(self, given: Given) -> Settings:
        """Parses the settings. Subclasses refuse those that they cannot follow."""
        return build_settings.read(given)

    def get_requires_for_build_wheel(self, config_settings: Given = None) -> list[str]:
        if sys.platform != "linux":
            sys.exit("weightmesh runs on Linux only")
        return toolchains.requirements(self._read(config_settings))

    def prepare_metadata_for_build_wheel(
        self, metadata_directory: str, config_settings: Given = None
    ) -> str:
        info = Path(metadata_directory, f"{self.package}-{VERSION}.dist-info")
        (info / "licenses").mkdir(parents=True)
        for licence in ("LICENSE", "deploy/debian/copyright"):
            shutil.copy(ROOT / licence, info / "licenses")
        url = os.environ.get("WEIGHTMESH_PROJECT_URL", "").strip()
        (info / "METADATA").write_text(
            f"Metadata-Version: 2.1\nName: {self.package.replace('_', '-')}\nVersion: {VERSION}\n"
            "Requires-Python: >=3.9\nClassifier: Operating System :: POSIX :: Linux\n"
            + self.metadata
            + (f"Project-URL: Repository, {url}\n" if url else "")
            + "Description-Content-Type: text/markdown\n\n"
            + (HERE / "description.md").read_text("utf-8"),
            "utf-8",
        )
        scripts = "".join(f"{name} = {function}\n" for name, function in self.scripts.items())
        (info / "entry_points.txt").write_text(f"[console_scripts]\n{scripts}")
        return info.name

    def build_wheel(
        self,
        wheel_directory: str,
        config_settings: Given = None,
        metadata_directory: str | None = None,
    ) -> str:
        failures: list[str] = []
        settings = self._read(config_settings)
        for toolchain in toolchains.candidates(settings, failures):
            print(f"Building {self.package} with {toolchain.name}", flush=True)
            try:
                with tempfile.TemporaryDirectory(prefix="weightmesh-wheel-") as work:
                    return self._build_with(toolchain, settings, Path(work), Path(wheel_directory))
            except BuildError as error:
                failures.append(f"With {toolchain.name}:\n{textwrap.indent(str(error), '    ')}")
        fix = "Mend one of these, or install wheels from another machine (deploy/docs/wheels.md)"
        sys.exit("\n\n".join([f"No toolchain can build {self.package}.", *failures, fix]))

    def build_sdist(self, sdist_directory: str, config_settings: Given = None) -> str:
        sys.exit("weightmesh has no source distribution: install it from the git repository")

    def _build_with(self, toolchain: Toolchain, settings: Settings, work: Path, out: Path) -> str:
        """Compiles, fills and packs with one toolchain. Returns the name of the wheel in `out`."""
        # Build in the source tree if it is writable, so that a later build can reuse the objects.
        builds = ROOT / "build" if os.access(ROOT, os.W_OK) else work
        folder = settings.finished_build or self._compile(toolchain, settings, builds)
        tree = work / "tree"
        info = tree / self.prepare_metadata_for_build_wheel(str(tree))
        self._fill(tree / self.package, info / "licenses", Build(folder, toolchain, settings))
        tag = f"py3-none-{toolchain.wheel_platform}"
        (info / "WHEEL").write_text(
            f"Wheel-Version: 1.0\nGenerator: weightmesh ({toolchain.name})\n"
            f"Root-Is-Purelib: false\nTag: {tag}\n"
            + (f"Build: {settings.build_tag}\n" if settings.build_tag else "")
        )
        name = "-".join(filter(None, (self.package, VERSION, settings.build_tag, tag))) + ".whl"
        _pack(tree, info, out / name)
        return name

    def _compile(self, toolchain: Toolchain, settings: Settings, builds: Path) -> Path:
        """Runs CMake, and returns its folder, which is in `builds` unless the settings name one.

        The folder's name has a hash of the options. So a later build with the same ones reuses it.
        """
        options = [f"-DWEIGHTMESH_{off}=OFF" for off in ("BUILD_EXAMPLES", "BUILD_TESTS", "WERROR")]
        options += [f"-D{k}={v}" for k, v in {**self.definitions, **toolchain.definitions}.items()]
        options += settings.configure_options
        # CMake remembers these from its first run, so other values need another folder.
        remembered = [toolchain.environment.get(k) for k in ("CC", "CXX", "CXXFLAGS", "LDFLAGS")]
        digest = hashlib.sha256(repr((ROOT, options, remembered)).encode()).hexdigest()
        build = builds / f"wheel-{self.package}-{digest[:8]}"
        options.append("-UCMAKE_MAKE_PROGRAM")  # a ninja from PyPI is elsewhere in each build
        if settings.build_folder:
            build = self._named_folder(toolchain, settings)
            options.append("--fresh")  # another toolchain may have been there
        try:
            toolchain.run("cmake", "-S", ROOT, "-B", build, "--preset=release", *options)
        except BuildError:
            if not settings.build_folder:
                # CMake's cache would remember libraries that were too old, even after an upgrade.
                shutil.rmtree(build, ignore_errors=True)
            raise
        options = ["--parallel", toolchains.compilers_at_once(), "--target", *self.targets]
        toolchain.run("cmake", "--build", build, *options, *settings.build_options)
        return build

    def _named_folder(self, toolchain: Toolchain, settings: Settings) -> Path:
        """The folder of the setting build-dir, with the placeholders of scikit-build-core."""
        fields = {
            "build_type": settings.build_type,
            "cache_tag": sys.implementation.cache_tag,
            "state": "editable" if isinstance(self, EditableWheel) else "wheel",
            "wheel_tag": f"py3-none-{toolchain.wheel_platform}",
        }
        try:
            return Path(settings.build_folder.format(**fields)).resolve()
        except (LookupError, ValueError):
            sys.exit(f"In braces the setting build-dir may only have: {', '.join(fields)}")


class PackageWheel(Wheel):
    """The Python package, and its C++ library with the CUDA kernels."""

    package = "weightmesh"
    metadata = (
        "Classifier: Typing :: Typed\nLicense: Apache-2.0\n"
        "Summary: Trains one model on many machines by averaging weights instead of gradients\n"
        "Provides-Extra: daemon\n"
        f'Requires-Dist: weightmesh-daemon=={VERSION}; extra == "daemon"\n'
        'Provides-Extra: s3\nRequires-Dist: s3fs>=2023.12; extra == "s3"\n'
    )
    scripts = {"weightmesh": "weightmesh._command:main"}
    targets = ("weightmesh",)
    definitions = {"WEIGHTMESH_CLIENT_ONLY": "ON"}

    def _fill(self, package: Path, licences: Path, build: Build) -> None:
        for file in [*SOURCES.rglob("*.py"), SOURCES / "py.typed"]:
            copy = package / file.relative_to(SOURCES)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, copy)
        (package / "version.txt").write_text(f"{VERSION}\n")
        build.copy(f"lib/{LIBRARY}", package / LIBRARY)
        # The library's search path points into the prefix, which other machines lack.
        if build.toolchain.prefix:
            build.toolchain.run("patchelf", "--remove-rpath", package / LIBRARY)
        if not build.settings.is_cross:
            # Check that the library loads. That uses the user's own environment and not the
            # toolchain's, because a Python from a cluster's module may start only there.
            # The empty variable makes the package load its own library.
            python = Toolchain("Python", {}, {**os.environ, "WEIGHTMESH_LIBRARY": ""})
            load = "import sys; sys.path[:0] = sys.argv[1:]; __import__('weightmesh').version()"
            python.run(sys.executable, "-BSc", load, package.parent)


class EditableWheel(PackageWheel):
    """For `pip install -e` (PEP 660).

    The wheel has only a .pth file that points to the sources, and the library is put among those.
    """

    def _read(self, given: Given) -> Settings:
        settings = super()._read(given)
        if settings.is_cross:
            sys.exit(f"A library for {settings.processor} does not run here: use `pip wheel`")
        if not os.access(SOURCES, os.W_OK):
            sys.exit(f"`pip install -e` must write the library to {SOURCES}: leave out -e")
        return settings

    def _fill(self, package: Path, licences: Path, build: Build) -> None:
        super()._fill(package, licences, build)
        lines = f"{SOURCES.parent}\n"
        (SOURCES / LIBRARY).unlink(missing_ok=True)  # a running trainer keeps the old file
        # The setting editable.rebuild: the .pth file installs a hook that runs the build at each
        # import.
        if build.settings.rebuilds_on_import:
            (SOURCES / LIBRARY).symlink_to(build.folder / "lib" / LIBRARY)
            module = "_weightmesh_rebuild"
            shutil.copy(HERE / "rebuild_on_import.py", package.with_name(f"{module}.py"))
            arguments = str(build.folder), build.toolchain.environment.get("PATH", os.defpath)
            lines += f"import {module}; {module}.Rebuilder{arguments!a}.install()\n"
        else:
            shutil.copy(package / LIBRARY, SOURCES)
        shutil.rmtree(package)
        package.with_suffix(".pth").write_bytes(os.fsencode(lines))


class DaemonWheel(Wheel):
    """The daemon and its command line tool. Libraries from conda-forge go into the wheel."""

    package = "weightmesh_daemon"
    metadata = (
        "License: Apache-2.0; the licences of the libraries are in the folder licenses\n"
        "Summary: The daemon of weightmesh and its command line tool, with their libraries\n"
    )
    targets = "weightmeshd", "weightmeshctl"
    scripts = {program: f"weightmesh_daemon:{program}" for program in targets}
    # The daemon uses no CUDA kernels, and the linker drops them. So one architecture is enough.
    definitions = {"WEIGHTMESH_CUDA_ARCHITECTURES": "75"}

    def _read(self, given: Given) -> Settings:
        settings = super()._read(given)
        if settings.is_cross:
            sys.exit(f"Build the daemon for {settings.processor} on a machine with that processor")
        # The setting build-dir is meant for the library's build, which has other options.
        return dataclasses.replace(settings, build_folder="")

    def _fill(self, package: Path, licences: Path, build: Build) -> None:
        toolchain = build.toolchain
        (package / "bin").mkdir(parents=True)
        shutil.copy(HERE / self.package / "__init__.py", package)
        for program in self.targets:
            build.copy(f"bin/{program}", package / "bin" / program)
        # Copy the libraries that the programs need from the prefix, with their licences.
        if toolchain.prefix:
            Bundle(package, toolchain, toolchain.prefix).fill(licences)
        for program in self.targets:
            toolchain.run(package / "bin" / program, "--version")


def _pack(tree: Path, info: Path, wheel: Path) -> None:
    """Zips `tree` as `wheel`, and adds the file RECORD to its folder `info`.

    All entries get the same time, so that equal files give an equal wheel.
    """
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
