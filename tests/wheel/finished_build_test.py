"""Tests that wheels can be packed from an existing CMake build, and the editable install.

The tests call the package's build backend in a temporary copy of the sources. They unpack its
wheels, and import the package from there in a new interpreter.
"""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import sys
import tempfile
import unittest
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BUILD = Path(os.environ.get("WEIGHTMESH_BUILD") or ROOT / "build/release").resolve()


class FinishedBuild(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.clone, self.build = self.folder / "clone", self.folder / "build"
        for name in "client/python", "deploy/wheel", "deploy/debian":
            shutil.copytree(ROOT / name, self.clone / name, ignore=shutil.ignore_patterns("*.so"))
        for name in "CMakeLists.txt", "LICENSE":
            shutil.copy(ROOT / name, self.clone)
        (self.build / "wheels").mkdir(parents=True)
        for name in "bin", "lib":
            (self.build / name).symlink_to(BUILD / name)

    def output(self, *command: str | Path, status: int = 0) -> str:
        path = {"PATH": f"{self.folder}:{os.environ['PATH']}"}
        ended = subprocess.run(command, env=path, cwd=self.folder, capture_output=True, text=True)
        self.assertEqual(ended.returncode, status, ended)
        return ended.stdout + ended.stderr

    def call(self, hook: str, settings: dict[str, str], status: int = 0) -> str:
        """Calls a hook of the build backend with the config `settings`, and returns its output."""
        code = "import sys; sys.path[:0] = ['clone/client/python']; import build_backend\n"
        code += f"build_backend.{hook}('build/wheels', {dict({'build': 'build'}, **settings)})"
        return self.output(sys.executable, "-c", code, status=status)

    def installed(self, expression: str, status: int = 0) -> str:
        """Unpacks the built wheels, and returns the value of `expression` after the import."""
        for wheel in self.build.glob("wheels/*.whl"):
            with zipfile.ZipFile(wheel) as archive:
                archive.extractall(self.folder / "site")
        code = f"import site; site.addsitedir('site'); import weightmesh; print({expression})"
        return self.output(sys.executable, "-Sc", code, status=status).strip()

    def test_the_script_packs_both_wheels(self) -> None:
        self.output(self.clone / "deploy/wheel/build.sh", "--from", "build")
        shutil.rmtree(self.clone)
        version = self.installed("weightmesh.version()")
        daemon = self.folder / "site/weightmesh_daemon/bin/weightmeshd"
        daemon.chmod(0o755)
        self.assertIn(version, self.output(daemon, "--version"))

    def test_an_editable_package_shows_a_change_and_finds_its_library(self) -> None:
        self.call("build_editable", {})
        with open(self.clone / "client/python/weightmesh/__init__.py", "a") as source:
            source.write("added = version\n")
        self.assertRegex(self.installed("weightmesh.added()"), r"^\d+\.\d+\.\d+$")

    def test_an_import_can_compile_again(self) -> None:
        self.call("build_editable", {"editable.rebuild": "true"})
        cmake = self.folder / "cmake"
        cmake.write_text("#!/bin/sh\necho a semicolon is missing; [ -e mended ]\n")
        cmake.chmod(0o755)
        self.assertIn("a semicolon is missing", self.installed("", status=1))
        (self.folder / "mended").touch()
        self.installed("weightmesh.version()")

    def test_a_build_that_does_not_fit_is_refused(self) -> None:
        foreign = "x86_64" if platform.machine() == "aarch64" else "aarch64"
        self.assertIn("is not for", self.call("build_wheel", {"processor": foreign}, status=1))
        self.assertIn("build first", self.call("build_wheel", {"build": "clone"}, status=1))


if __name__ == "__main__":
    unittest.main()
