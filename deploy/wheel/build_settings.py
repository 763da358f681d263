"""Reads the settings of a wheel's build: pip's --config-settings, and environment variables.

weightmesh has a build backend of its own (recipe.py). The settings with a dot in their names are
those of scikit-build-core, so that tools which know that backend work here, too. As there, the
variable SKBUILD_NAME overrides the setting NAME. client/docs/install.md lists them all.

`read` is the entry point, and each hook of the backend calls it. The result is a Settings. A build
is *portable* if it takes its compilers and libraries from conda-forge, and not from this machine.
"""

from __future__ import annotations

import dataclasses
import os
import platform
import shlex
import sys
from pathlib import Path
from typing import Optional, Union
from collections.abc import Mapping

Given = Optional[Mapping[str, Union[str, list[str]]]]  # pip makes a list of a repeated setting

ELF_MACHINES = {"x86_64": 62, "aarch64": 183}  # the supported processors, with their e_machine
_DEFINE = "cmake.define."
# These settings are accepted and ignored. They choose how a tool works, and would change nothing in
# the result.
_WITHOUT_EFFECT = (
    *("cmake.version", "editable.mode", "editable.verbose", "editable_mode", "logging.level"),
    *("minimum-version", "ninja.make-fallback", "ninja.version"),
)


@dataclasses.dataclass(frozen=True)
class Settings:
    """What a build is asked to do. Relative paths begin in the folder of the pyproject.toml."""

    finished_build: Path | None  # a CMake folder to pack, instead of compiling
    is_portable: bool  # the wheel must run on other machines, too
    processor: str  # on which the result runs
    configure_options: list[str]  # for cmake
    build_options: list[str]  # for cmake --build, after its targets
    build_folder: str  # may hold {wheel_tag} and the like; empty: the recipe chooses
    build_type: str  # CMAKE_BUILD_TYPE
    build_tag: str  # for the wheel's name
    strips: bool  # remove the symbols from the binaries
    rebuilds_on_import: bool  # for `pip install -e`

    @property
    def is_cross(self) -> bool:
        return self.processor != platform.machine()


class _Reader:
    """Hands out the settings by name. Those left in `unread` are unknown, and can be refused."""

    def __init__(self, given: Given) -> None:
        self.unread = {
            name.replace("skbuild.", "", 1): value for name, value in (given or {}).items()
        }
        self.known = [f"{_DEFINE}NAME"]  # the names that were asked for, for the error message

    def _values(self, name: str) -> list[str]:
        """All values that were given for `name`, or [""] if there are none."""
        self.known.append(name)
        variable = "SKBUILD_" + name.upper().replace(".", "_").replace("-", "_")
        value = self.unread.pop(name, "")
        value = os.environ.get(variable) or value
        return value if isinstance(value, list) else [value]

    def text(self, name: str) -> str:
        """The last value."""
        return self._values(name)[-1]

    def items(self, name: str) -> list[str]:
        """The items of all values, each of which may be a list with semicolons."""
        return [item for value in self._values(name) for item in value.split(";") if item]

    def flag(self, name: str, default: bool = False) -> bool:
        text = self.text(name).lower()
        if text in ("yes", "true", "on", "1"):
            return True
        if text in ("no", "false", "off", "0"):
            return False
        if text:
            sys.exit(f"The setting {name} is {text!r}; give yes or no")
        return default

    def definitions(self) -> list[str]:
        """NAME=VALUE for each setting cmake.define.NAME."""
        names = [name for name in self.unread if name.startswith(_DEFINE)]
        return [f"{name[len(_DEFINE) :]}={self.text(name)}" for name in names]


def read(given: Given) -> Settings:
    """Ends the process if a setting is unknown, or cannot be followed."""
    reader = _Reader(given)
    finished = reader.text("build")
    build_type = reader.text("cmake.build-type") or "Release"
    options = [f"-D{each}" for each in reader.definitions() + reader.items("cmake.define")]
    if build_type != "Release":
        options.append(f"-DCMAKE_BUILD_TYPE={build_type}")
    if toolchain_file := reader.text("cmake.toolchain-file"):
        options.append(f"-DCMAKE_TOOLCHAIN_FILE={Path(toolchain_file).resolve()}")
    options += reader.items("cmake.args")
    if reader.flag("cmake.fresh"):
        options.append("--fresh")
    build_options = reader.items("build.targets")
    # Not `or`: both must be read, or the second would count as unknown.
    if reader.flag("build.verbose") | reader.flag("cmake.verbose"):
        build_options.append("--verbose")
    settings = Settings(
        finished_build=Path(finished).resolve() if finished else None,
        is_portable=reader.flag("portable"),
        processor=reader.text("processor") or _pythons_processor(),
        configure_options=options + shlex.split(os.environ.get("CMAKE_ARGS", "")),
        build_options=[*build_options, "--", *reader.items("build.tool-args")],
        build_folder=reader.text("build-dir"),
        build_type=build_type,
        build_tag=reader.text("wheel.build-tag"),
        strips=reader.flag("install.strip", default=build_type in ("Release", "MinSizeRel")),
        rebuilds_on_import=reader.flag("editable.rebuild"),
    )
    is_strict = reader.flag("strict-config", default=True)
    if is_strict and (unknown := sorted(reader.unread.keys() - _WITHOUT_EFFECT)):
        sys.exit(
            f"weightmesh's build has no setting {', '.join(unknown)}. If that is meant for another "
            f"package, add strict-config=no. The settings are: {', '.join(sorted(reader.known))}"
        )
    if settings.is_cross and settings.processor not in ELF_MACHINES:
        sys.exit(f"The setting processor is {settings.processor!r}; give x86_64 or aarch64")
    # A finished build is only packed, so options for compiling would silently have no effect.
    if finished and (options or settings.is_portable):
        sys.exit(
            f"build={finished} packs what is compiled already, for the libraries of this machine. "
            f"Leave it out, so that {' '.join(options) or 'portable=yes'} can take effect"
        )
    return settings


def _pythons_processor() -> str:
    """The processor that Python builds for. Tools for cross-builds name it in this variable."""
    named = os.environ.get("_PYTHON_HOST_PLATFORM", "")
    return next((each for each in ELF_MACHINES if named.endswith(each)), platform.machine())
