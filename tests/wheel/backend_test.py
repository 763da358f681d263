"""Tests the wheels' build backend (deploy/wheel/wheel_backend.py), which `pip install` runs.

It builds with the system's compiler, CMake and nvcc if they work, and otherwise fetches a toolchain
from conda-forge. Here scikit-build-core and the fetch are mocked. A *lock* pins the fetched
packages by hash. A *cure* is the part of a message that says what to change.
"""

import contextlib
import io
import os
import pathlib
import platform
import subprocess
import sys
import tempfile
import unittest
from unittest import mock

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "deploy/wheel"))

import conda_forge  # noqa: E402
import wheel_backend  # noqa: E402

FOREIGN = "x86_64" if platform.machine() == "aarch64" else "aarch64"


class WithPrograms(unittest.TestCase):
    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))

    def program(self, name, script=""):
        file = self.folder / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"#!/bin/sh\n{script}\n")
        file.chmod(0o755)
        return file


class WithToolchains(WithPrograms):
    """Fakes both toolchains as folders. `self.fails` decides on each attempt by its settings."""

    def setUp(self):
        super().setUp()
        for name in ("bin/c++", "conda/targets/any/include/cuda.h"):
            self.program(name)
        self.program("bin/nvcc", "echo release 12.4")
        self.enterContext(mock.patch.dict(os.environ, PATH=f"{self.folder}/bin", clear=True))
        self.enterContext(contextlib.chdir(ROOT / "client/python"))
        self.output = self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        self.fetch = self.enterContext(mock.patch.object(conda_forge, "fetch"))
        self.fetch.return_value = self.folder / "conda"
        self.enterContext(mock.patch.object(wheel_backend, "_finish"))
        self.enterContext(mock.patch.object(wheel_backend.scikit, "build_wheel", self.build_wheel))
        self.fails = lambda settings: False

    def build_wheel(self, folder, settings):
        self.settings = settings
        if self.fails(settings):
            sys.exit(1)
        pathlib.Path(folder, settings["wheel.tags"]).touch()
        return settings["wheel.tags"]

    def built(self, given=None):
        """Returns the name of the toolchain that has succeeded, and the wheel's tag."""
        tag = wheel_backend.build_wheel(self.folder, given)
        return f"{self.output.getvalue().splitlines()[-1]}: {tag}"


class Choice(WithToolchains):
    def test_a_complete_system_fetches_nothing_and_promises_no_other_machine(self):
        self.assertIn("system's toolchain and nvcc: py3-none-linux_", self.built())
        self.fetch.assert_not_called()

    def test_an_nvcc_that_needs_a_new_driver_is_replaced(self):
        self.program("bin/nvcc", "echo release 13.0")
        self.assertIn("system's toolchain and conda-forge's nvcc", self.built())

    def test_an_nvcc_that_fails_is_replaced(self):
        self.fails = lambda settings: f"{self.folder}/bin/nvcc" in settings.values()
        self.assertIn("system's toolchain and conda-forge's nvcc", self.built())

    def test_a_compiler_that_fails_is_replaced_without_the_users_flags(self):
        os.environ["CPATH"] = "/elsewhere"
        self.fails = lambda settings: "CPATH" in os.environ
        self.assertIn("conda-forge's toolchain: py3-none-manylinux_2_28_", self.built())

    def test_without_network_and_nvcc_the_system_builds_the_rest(self):
        self.fetch.side_effect = conda_forge.FetchError("no network")
        self.program("bin/nvcc", "exit 1")
        self.assertIn("the system's toolchain:", self.built())

    def test_if_nothing_works_each_attempt_is_named(self):
        self.fetch.side_effect = conda_forge.FetchError("no network")
        self.fails = lambda settings: True
        self.assertRaisesRegex(SystemExit, "(?s)and nvcc.*no network.*toolchain:", self.built)

    def test_a_toolchain_that_the_user_names_is_the_only_one(self):
        self.fails = lambda settings: True
        for wish in "system", "conda-forge":
            os.environ["WEIGHTMESH_TOOLCHAIN"] = wish
            self.assertRaisesRegex(SystemExit, f"wheel.\nWith (the )?{wish}.*\nMend", self.built)
        os.environ["WEIGHTMESH_TOOLCHAIN"] = "conda"
        self.assertRaisesRegex(SystemExit, "give auto, system or conda-forge", self.built)


class Locks(WithPrograms):
    def test_each_is_of_the_present_lists_and_has_a_hash_for_each_file(self):
        for target in None, "aarch64", "cuda":
            _, _, wanted, *files = conda_forge.lock_of("x86_64", target).read_text().splitlines()
            self.assertEqual(wanted.split()[2:], conda_forge.packages_for("x86_64", target))
            self.assertTrue(files)
            for line in files:
                self.assertRegex(line, r"^(linux-64|noarch)/[\w.+-]+ [0-9a-f]{64} \w")
        tools = (ROOT / "deploy/wheel/locks/tools.txt").read_text()
        self.assertIn(f"\n{conda_forge.FETCHER} ", tools)

    def test_the_fetcher_gets_the_lock_and_a_changed_lock_gets_another_folder(self):
        lock = self.folder / "any.lock"
        self.enterContext(mock.patch.dict(os.environ, XDG_CACHE_HOME=str(self.folder)))
        self.enterContext(mock.patch.object(conda_forge, "lock_of", return_value=lock))
        install = self.enterContext(mock.patch.object(conda_forge, "_install_in_child"))
        prefixes = set()
        for digit in "01":
            lock.write_text(f"noarch/a-1-0.conda {digit * 64} MIT\n")
            prefixes.add(conda_forge.fetch())
            self.assertEqual(install.call_args.args[1], [str(lock)])
        self.assertEqual(len(prefixes), 2)


class Settings(WithToolchains):
    def test_those_of_scikit_build_reach_it_and_win_over_the_toolchain(self):
        given = {"cmake.define.WEIGHTMESH_CUDA": "OFF", "build-dir": "/own", "cmake.args": ["-DC"]}
        self.built({**given, "portable": "yes"})
        self.assertEqual(self.settings, {**self.settings, **given})
        self.assertNotIn("portable", self.settings)

    def test_a_portable_wheel_is_portable_or_is_not_built(self):
        self.assertIn("manylinux_2_28", self.built({"portable": "yes"}))
        self.fetch.side_effect = conda_forge.FetchError("no network")
        self.assertRaisesRegex(SystemExit, "no network", self.built, {"portable": "yes"})

    def test_another_processor_gets_its_compiler_and_its_tag(self):
        self.built({"processor": FOREIGN})
        self.assertIn(f"/{FOREIGN}-conda", self.settings["cmake.define.CMAKE_CXX_COMPILER"])
        self.assertEqual(self.settings["cmake.define.CMAKE_SYSTEM_PROCESSOR"], FOREIGN)
        os.environ["_PYTHON_HOST_PLATFORM"] = f"linux-{FOREIGN}"
        self.assertIn(f"none-manylinux_2_28_{FOREIGN}", self.built())
        self.assertIn(f"none-linux_{FOREIGN}", self.built({"cmake.toolchain-file": "own.cmake"}))
        with contextlib.chdir(ROOT / "deploy/wheel"):
            self.assertRaisesRegex(SystemExit, "on a machine", self.built)

    def test_what_cannot_be_followed_is_refused(self):
        for given, text in [
            ({"portable": "perhaps"}, "give yes or no"),
            ({"processor": "z80"}, "give x86_64 or aarch64"),
            ({"build": "/any", "portable": "yes"}, "leave it out"),
            ({"build": "/any"}, "build first"),
        ]:
            self.assertRaisesRegex(SystemExit, text, self.built, given)


class Causes(WithPrograms):
    def test_cmake_passes_over_a_failing_nvcc_unless_kernels_are_demanded(self):
        nvcc = self.program("bin/nvcc", "echo unsupported-compiler >&2; exit 1")
        self.program("include/cuda.h")
        command = ["cmake", "-S", ROOT, "-B", self.folder / "build", "-GNinja"]
        command += ["-DWEIGHTMESH_CLIENT_ONLY=ON", f"-DWEIGHTMESH_NVCC={nvcc}"]
        for wish, status in (("AUTO", 0), ("ON", 1)):
            ended = subprocess.run([*command, f"-DWEIGHTMESH_CUDA={wish}"], capture_output=True)
            self.assertEqual(ended.returncode, status, ended)
            self.assertIn(b"unsupported-compiler", ended.stdout + ended.stderr)
        rules = (self.folder / "build/build.ninja").read_text()
        self.assertIn("no_gpu_processor", rules)
        self.assertNotRegex(rules, "ccache|fuse-ld|ggc-min")  # only presets tune the build

    def test_a_cache_that_cannot_be_written_names_the_cure(self):
        with mock.patch.dict(os.environ, XDG_CACHE_HOME=str(self.program("file"))):
            self.assertRaisesRegex(conda_forge.FetchError, "XDG_CACHE_HOME", conda_forge.fetch)


if __name__ == "__main__":
    unittest.main()
