"""Copies the libraries of the daemon's programs beside them, with their licences.

auditwheel cannot do that: it renames libraries, and misses those that UCX opens at run time.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Iterable

# What every manylinux system has, and what must fit the GPU's driver.
_OF_THE_SYSTEM = re.compile(
    r"(ld-linux.*|lib(c|m|dl|rt|pthread|resolv|gcc_s|stdc\+\+|cuda|nvidia-ml))\.so(\.\d+)*"
)
# The least glibc of systems whose C++ runtime has a version, by manylinux's policy.
_GLIBC_OF_GLIBCXX = {24: 28, 28: 31, 29: 34, 30: 35, 33: 39}
_GLIBC_OF_NEWER_GLIBCXX = 41
_CONDA_PACKAGES = "ucx", "rdma-core", "libnl"
_COMMON_LICENCES = Path("/usr/share/common-licenses")


def _output(*command: str | Path) -> str:
    environment = {**os.environ, "LC_ALL": "C"}
    environment.pop("LD_LIBRARY_PATH", None)
    return subprocess.check_output(command, text=True, env=environment)


def _needed(file: Path) -> list[str]:
    names = re.findall(r"\(NEEDED\).*\[(.*)\]", _output("readelf", "--dynamic", file))
    return [name for name in names if not _OF_THE_SYSTEM.fullmatch(name)]


def glibc_minor(files: Iterable[Path]) -> int:
    """The N of the oldest manylinux_2_N on which all of `files` load."""
    told = _output("readelf", "--version-info", "--wide", *files)
    glibc = max(map(int, re.findall(r"Name: GLIBC_2\.(\d+)", told)))
    glibcxx = max(map(int, re.findall(r"Name: GLIBCXX_3\.4\.(\d+)", told)), default=0)
    enough = (least for has, least in _GLIBC_OF_GLIBCXX.items() if has >= glibcxx)
    return max(glibc, next(enough, _GLIBC_OF_NEWER_GLIBCXX))


class Bundle:
    """Fills `package`/lib and `licences`. `ucx` is an environment of conda-forge's packages.

    The programs are in `package`/bin. All other libraries are those of Debian on this machine.
    """

    def __init__(self, package: Path, licences: Path, ucx: Path) -> None:
        self._package = package
        self._licences = licences
        self._ucx = ucx
        self._origins: set[str] = set()
        self._of_debian: set[Path] = set()
        self.binaries = sorted((package / "bin").iterdir())

    def fill(self) -> None:
        programs = list(self.binaries)
        found = dict(re.findall(r"(\S+) => (/\S+)", _output("ldd", *programs)))
        self._add_ucx_modules()
        for binary in self.binaries:  # the list grows
            for name in _needed(binary):
                if all(name != each.name for each in self.binaries):
                    self._add_library(name, found.get(name))
        for program in programs:
            # DT_RPATH wins over a cluster's LD_LIBRARY_PATH, and holds for all libraries, too.
            _output("patchelf", "--force-rpath", "--set-rpath", "$ORIGIN/../lib", program)
        self._add_conda_licences()
        self._add_debian_licences()
        heading = "The libraries in this wheel, and the source package of each:"
        (self._licences / "SOURCES").write_text("\n".join([heading, *sorted(self._origins), ""]))

    def _copy(self, source: Path, target: str) -> Path:
        """A wheel holds no links, so a library gets the name by which it is loaded."""
        copy = self._package / target
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(source, copy)
        return copy

    def _add_library(self, name: str, on_this_machine: str | None) -> None:
        source = self._ucx / "lib" / name
        if not source.exists():
            if on_this_machine is None:
                raise RuntimeError(f"{name} is neither in {self._ucx}/lib nor on this machine")
            source = Path(on_this_machine).resolve()
            self._of_debian.add(source)
        self.binaries.append(self._copy(source, f"lib/{name}"))

    def _add_ucx_modules(self) -> None:
        self._copy(self._ucx / "etc/ucx/ucx.conf", "etc/ucx/ucx.conf")
        for module in sorted(self._ucx.glob("lib/ucx/libuct_*.so.0")):
            self.binaries.append(self._copy(module, f"lib/ucx/{module.name}"))
        # libibverbs seeks its drivers in a fixed folder, but takes those that are loaded already.
        drivers = []
        for driver in sorted(self._ucx.glob("lib/libibverbs/*.so")):
            name = _output("patchelf", "--print-soname", driver).strip() or driver.name
            self.binaries.append(self._copy(driver, f"lib/{name}"))
            drivers += ["--add-needed", name]
        if not drivers:
            raise RuntimeError(f"{self._ucx} has no drivers for RDMA: remove that folder")
        _output("patchelf", *drivers, self._package / "lib/ucx/libuct_ib.so.0")

    def _add_conda_licences(self) -> None:
        for name in _CONDA_PACKAGES:
            (record,) = self._ucx.glob(f"conda-meta/{name}-[0-9]*.json")
            unpacked = Path(json.loads(record.read_text())["extracted_package_dir"])
            shutil.copytree(unpacked / "info/licenses", self._licences / name)
            self._origins.add(f"conda-forge: {record.stem}")

    def _add_debian_licences(self) -> None:
        # Packages write /lib or /usr/lib, which is one folder.
        patterns = [re.sub("^(/usr)?", "*", str(library)) for library in self._of_debian]
        owners = {
            line.split(":")[0] for line in _output("dpkg-query", "-S", *patterns).splitlines()
        }
        for package in sorted(owners):
            text = Path("/usr/share/doc", package, "copyright").read_text(encoding="utf-8")
            (self._licences / package).mkdir()
            (self._licences / package / "copyright").write_text(text, encoding="utf-8")
            for licence in _COMMON_LICENCES.iterdir():  # Debian's files only point to these
                if str(licence) in text:
                    shutil.copyfile(licence, self._licences / package / licence.name)
            form = "Debian: ${source:Package} ${source:Version}\n"
            self._origins.update(_output("dpkg-query", "-W", "-f", form, package).splitlines())
