"""Tests that wheels can be packed from an existing CMake build, and the editable install.

The tests call the package's build backend in a temporary copy of the sources. They unpack its
wheels, and import the package from there in a new interpreter.
"""

from __future__ import annotations

import email
import os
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

    def output(self, *command: str | Path, folder: str = "", status: int = 0) -> str:
        path, cwd = {"PATH": os.environ["PATH"]}, self.folder / folder
        ended = subprocess.run(command, env=path, cwd=cwd, capture_output=True, text=True)
        self.assertEqual(ended.returncode, status, ended)
        return ended.stdout + ended.stderr

    def call(self, hook: str, project: str = "client/python", status: int = 0, **more: str) -> str:
        """Calls a hook of the project's build backend, as pip does, and returns its output."""
        backend = "build_backend" if project == "client/python" else "wheel_backend"
        arguments = str(self.build / "wheels"), {"build": str(self.build), **more}
        code = f"import {backend}; {backend}.{hook}{arguments}"
        return self.output(sys.executable, "-c", code, folder=f"clone/{project}", status=status)

    def installed(self, expression: str) -> str:
        """Unpacks the built wheels, and returns the value of `expression` after the import."""
        for wheel in self.build.glob("wheels/*.whl"):
            with zipfile.ZipFile(wheel) as archive:
                archive.extractall(self.folder / "site")
        code = f"import site; site.addsitedir('site'); import weightmesh; print({expression})"
        return self.output(sys.executable, "-Sc", code).strip()

    def test_both_wheels_run_without_the_sources_and_describe_themselves(self) -> None:
        self.call("build_wheel")
        self.call("build_wheel", "deploy/wheel")
        shutil.rmtree(self.clone)
        version = self.installed("weightmesh.version()")
        daemon = self.folder / "site/weightmesh_daemon/bin/weightmeshd"
        daemon.chmod(0o755)
        self.assertIn(version, self.output(daemon, "--version"))
        for name in "weightmesh_daemon", "weightmesh":
            info = self.folder / f"site/{name}-{version}.dist-info"
            self.assertTrue((info / "licenses/LICENSE").exists())
            metadata = email.message_from_string((info / "METADATA").read_text())
            self.assertIn("weightmesh run", metadata.get_payload())
        self.assertIn(f"weightmesh-daemon=={version};", metadata["Requires-Dist"])

    def test_an_editable_package_shows_a_change_and_finds_its_library(self) -> None:
        self.call("build_editable")
        with open(self.clone / "client/python/weightmesh/__init__.py", "a") as source:
            source.write("added = version\n")
        self.assertRegex(self.installed("weightmesh.added()"), r"^\d+\.\d+\.\d+$")

    def test_a_misspelled_setting_is_refused(self) -> None:
        self.assertIn("portabel", self.call("build_wheel", status=7, portabel="yes"))


if __name__ == "__main__":
    unittest.main()
