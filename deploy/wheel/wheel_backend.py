"""The build backend (PEP 517 and 660) of both wheels, which pip calls in a pyproject.toml's folder.

scikit-build-core compiles and packs. This module adds what it lacks: it tries one toolchain after
another (toolchains.py) until the result runs, and makes a wheel from conda-forge's toolchain
portable. It has three settings of its own: `portable`, `processor` and `build`.
client/docs/install.md describes them.
"""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Callable
from unittest import mock

import toolchains
from bundle import Bundle
from scikit_build_core import build as scikit
from toolchains import Toolchain, Wish

Settings = dict[str, Any]  # pip's --config-settings

ROOT = Path(__file__).resolve().parents[2]
_DAEMON_FILES = "bin/weightmeshd", "bin/weightmeshctl"
# What both wheels add to their pyproject.toml.
_COMMON: Settings = {
    "cmake.source-dir": str(ROOT),
    "cmake.fresh": "true",  # another toolchain may have used the folder
    "cmake.python-hints": "false",
    "cmake.define.CMAKE_INSTALL_RPATH_USE_LINK_PATH": "ON",  # for a UCX in a folder of its own
    "cmake.define.CMAKE_UNITY_BUILD": "ON",
    "cmake.define.WEIGHTMESH_BUILD_EXAMPLES": "OFF",
    "cmake.define.WEIGHTMESH_BUILD_TESTS": "OFF",
    "cmake.define.WEIGHTMESH_QUICK_BUILD": "ON",
    "install.components": "wheel",
    "search.site-packages": "false",
    "wheel.py-api": "py3",
}


def _is_daemon() -> bool:
    return Path.cwd() == ROOT / "deploy/wheel"


def _split(given: Settings | None) -> tuple[Wish, Settings]:
    """Returns the wish for a toolchain, and the settings for scikit-build-core."""
    if sys.platform != "linux":
        sys.exit("weightmesh runs on Linux only")
    settings = {**_COMMON, **(given or {})}
    wish = Wish.take_from(settings)
    if wish.is_cross and _is_daemon():
        sys.exit(f"Build the daemon for {wish.processor} on a machine with that processor")
    package = "weightmesh_daemon" if _is_daemon() else "weightmesh"
    if wish.finished_build:
        settings.update({"wheel.cmake": "false", "wheel.platlib": "true"})
        files = []
        for name in _DAEMON_FILES if _is_daemon() else ["lib/libweightmesh.so"]:
            if not (file := wish.finished_build / name).is_file():
                sys.exit(f"There is no {file}: build first, and give an absolute path")
            files.append(f"{file.resolve()}={package}/{name.removeprefix('lib/')}")
        os.environ["SKBUILD_WHEEL_FORCE_INCLUDE"] = ";".join(files)  # a setting takes no paths
    # A later build reuses the objects. The user's build-dir is meant for the library's build.
    if os.access(ROOT, os.W_OK) and (_is_daemon() or "build-dir" not in settings):
        settings["build-dir"] = str(ROOT / f"build/wheel-{package}-{wish.processor}")
    return wish, settings


def get_requires_for_build_wheel(config_settings: Settings | None = None) -> list[str]:
    wish, settings = _split(config_settings)
    return [*scikit.get_requires_for_build_wheel(settings), *toolchains.requirements(wish)]


def prepare_metadata_for_build_wheel(folder: str, config_settings: Settings | None = None) -> str:
    return str(scikit.prepare_metadata_for_build_wheel(folder, _split(config_settings)[1]))


def build_wheel(
    folder: str, config_settings: Settings | None = None, metadata_directory: str | None = None
) -> str:
    def build(toolchain: Toolchain, settings: Settings) -> str:
        with tempfile.TemporaryDirectory(prefix="weightmesh-wheel-") as work:
            wheel = Path(work, scikit.build_wheel(work, settings))
            _finish(wheel, toolchain)
            shutil.copy(wheel, folder)
            return wheel.name

    return _with_first_toolchain(build, config_settings)


def build_editable(
    folder: str, config_settings: Settings | None = None, metadata_directory: str | None = None
) -> str:
    if _is_daemon():  # its programs have no sources that Python reads
        return build_wheel(folder, config_settings)
    return _with_first_toolchain(lambda _, own: scikit.build_editable(folder, own), config_settings)


get_requires_for_build_editable = get_requires_for_build_wheel
prepare_metadata_for_build_editable = prepare_metadata_for_build_wheel


def build_sdist(folder: str, config_settings: Settings | None = None) -> str:
    sys.exit("weightmesh has no source distribution: install it from the git repository")


def _with_first_toolchain(
    build: Callable[[Toolchain, Settings], str], given: Settings | None
) -> str:
    wish, settings = _split(given)
    failures: list[str] = []
    for toolchain in toolchains.candidates(wish, failures):
        print(f"Building with {toolchain.name}", flush=True)
        own = {f"cmake.define.{name}": str(value) for name, value in toolchain.definitions.items()}
        own["wheel.tags"] = f"py3-none-{toolchain.wheel_platform}"
        parallel = {"CMAKE_BUILD_PARALLEL_LEVEL": toolchains.compilers_at_once()}
        try:
            with mock.patch.dict(os.environ, {**toolchain.environment, **parallel}, clear=True):
                return build(toolchain, {**own, **settings})
        except SystemExit as error:
            if error.code != 1:  # a setting is wrong, which no other toolchain mends
                raise
            failures.append(f"With {toolchain.name}: CMake has failed, as its output above says")
        except (OSError, subprocess.CalledProcessError) as error:
            failures.append(f"With {toolchain.name}: {error}")
    cure = "Mend one of these, or install wheels from another machine (deploy/docs/wheels.md)"
    sys.exit("\n".join(["No toolchain can build the wheel.", *failures, cure]))


def _finish(wheel: Path, toolchain: Toolchain) -> None:
    """Frees the wheel from conda-forge's folder, if it was built there, and checks that it runs."""
    python = [sys.executable, "-B"]
    # That is the user's environment: a Python from a cluster's module may start only there.
    user = {**toolchains.USER_ENVIRONMENT, "WEIGHTMESH_LIBRARY": ""}
    subprocess.check_call([*python, "-m", "wheel", "unpack", "-d", wheel.parent, wheel], env=user)
    (info,) = wheel.parent.glob("*/*.dist-info")
    tree = info.parent
    if toolchain.prefix:
        if _is_daemon():
            Bundle(tree / "weightmesh_daemon", toolchain.prefix).fill(info / "licenses")
        else:
            library = tree / "weightmesh/libweightmesh.so"
            subprocess.check_call(["patchelf", "--remove-rpath", library])
        subprocess.check_call([*python, "-m", "wheel", "pack", "-d", wheel.parent, tree], env=user)
    if _is_daemon():
        for name in _DAEMON_FILES:
            subprocess.check_call([tree / "weightmesh_daemon" / name, "--version"])
    elif toolchain.processor == platform.machine():
        load = "import weightmesh; weightmesh.version()"
        subprocess.check_call([*python, "-Sc", load], env=user, cwd=tree)
