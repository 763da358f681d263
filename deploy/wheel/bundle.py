"""Makes the daemon's wheel self-contained, by copying the libraries that its programs need into it.

The programs were built against gRPC, UCX and other packages from conda-forge, which are installed
in a folder called the *prefix*. Their libraries are copied with their licences, and patched to
work from wherever pip installs the wheel. auditwheel cannot do that: it renames libraries, and
misses those that UCX opens at run time.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path

from symbol_versions import without_new_cxx_versions

# These libraries are not copied. Every manylinux system has them, or they must fit the GPU's
# driver.
_OF_THE_SYSTEM = re.compile(
    r"(ld-linux.*|lib(c|m|dl|rt|pthread|resolv|gcc_s|cuda|nvidia-ml))\.so(\.\d+)*"
)
# These have no library, but their code is inside the programs, so their licences are needed.
_HEADERS_ONLY = "cli11", "cpp-httplib", "xxhash"


def _run(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True)


class Bundle:
    """Fills `package`/lib for the programs in `package`/bin, from conda-forge's `prefix`."""

    def __init__(self, package: Path, prefix: Path) -> None:
        self._package = package
        self._prefix = prefix
        self._copied: set[str] = set()  # paths in the prefix

    def fill(self, licences: Path) -> None:
        """Copies and patches all libraries, and writes their licences into `licences`."""
        programs = sorted((self._package / "bin").iterdir())
        binaries = programs + self._add_ucx_modules()
        for binary in binaries:  # the list grows, so the libraries' own needs are copied, too
            for name in _run("patchelf", "--print-needed", binary).split():
                if not _OF_THE_SYSTEM.fullmatch(name) and all(name != b.name for b in binaries):
                    binaries.append(self._copy(self._prefix / "lib" / name, f"lib/{name}"))
        _run("strip", self._package / "lib/libstdc++.so.6")
        for program in programs:
            self._seek_libraries_in(program, "$ORIGIN/../lib")
        for binary in binaries:
            binary.write_bytes(without_new_cxx_versions(self._relocated(binary.read_bytes())))
        self._add_licences(licences)

    def _seek_libraries_in(self, binary: Path, folder: str) -> None:
        """Sets DT_RPATH, which unlike DT_RUNPATH wins over a cluster's LD_LIBRARY_PATH."""
        _run("patchelf", "--force-rpath", "--set-rpath", folder, binary)

    def _relocated(self, binary: bytes) -> bytes:
        """Replaces the prefix in the binary's strings with /usr, and pads them to the same length.

        Libraries look for settings and modules under their prefix. On another machine, any user
        might be able to create that path and plant code there. Only root can write to /usr.
        """
        prefix = bytes(self._prefix)
        return re.sub(
            re.escape(prefix) + b"[^\0]*",
            lambda text: text[0].replace(prefix, b"/usr").ljust(len(text[0]), b"\0"),
            binary,
        )

    def _copy(self, source: Path, target: str) -> Path:
        """A wheel holds no symbolic links, so the copy gets the name by which it is loaded."""
        if not source.exists():
            raise SystemExit(f"the daemon needs {source}, which no package has brought")
        copy = self._package / target
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(source, copy)
        self._copied.add(str(source.resolve().relative_to(self._prefix.resolve())))
        return copy

    def _add_ucx_modules(self) -> list[Path]:
        """Copies what UCX loads at run time: its transports and the RDMA drivers. Returns those."""
        self._copy(self._prefix / "etc/ucx/ucx.conf", "etc/ucx/ucx.conf")
        modules = sorted(self._prefix.glob("lib/ucx/libuct_*.so.0"))
        added = [self._copy(module, f"lib/ucx/{module.name}") for module in modules]
        # libibverbs looks for its drivers in a fixed folder, but also takes those that are loaded
        # already. So they become dependencies of UCX's module for RDMA.
        drivers = []
        for driver in sorted(self._prefix.glob("lib/libibverbs/*.so")):
            soname = _run("patchelf", "--print-soname", driver).strip()
            added.append(self._copy(driver, f"lib/{soname or driver.name}"))
            self._seek_libraries_in(added[-1], "$ORIGIN")
            drivers += ["--add-needed", added[-1].name]
        if not drivers:
            raise SystemExit(f"{self._prefix} has no drivers for RDMA: remove that folder")
        _run("patchelf", *drivers, self._package / "lib/ucx/libuct_ib.so.0")
        return added

    def _add_licences(self, licences: Path) -> None:
        """Copies the licence of each package that has contributed, and lists them in SOURCES."""
        sources = "The libraries in this wheel come from these packages of conda-forge:\n"
        for file in sorted(self._prefix.glob("conda-meta/*.json")):
            record = json.loads(file.read_bytes())
            if record["name"] in _HEADERS_ONLY or self._copied.intersection(record["files"]):
                texts = Path(record["extracted_package_dir"], "info/licenses")
                if not texts.exists():  # GCC's packages
                    texts = texts.parents[1] / "share/licenses"
                shutil.copytree(texts, licences / record["name"])
                sources += f"{file.stem}: {record['license']}\n"
        (licences / "SOURCES").write_text(sources)
