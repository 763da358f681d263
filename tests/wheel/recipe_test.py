"""Tests the wheels' build backend (deploy/wheel/recipe.py), which `pip install` runs.

It builds with the system's compiler, CMake and nvcc if they work, and otherwise fetches a toolchain
from conda-forge. Here those tools are mostly shell scripts, and the fetch is mocked. A *lock* pins
the fetched packages by hash. A *cure* is the part of a message that says what to change.
"""

import contextlib
import email
import io
import os
import pathlib
import platform
import shutil
import subprocess
import sys
import tempfile
import unittest
import zipfile
from unittest import mock

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "deploy/wheel"))

import conda_forge  # noqa: E402
import recipe  # noqa: E402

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


class EmptyWheel(recipe.PackageWheel):
    def _fill(self, *arguments):
        pass


class WithToolchains(WithPrograms):
    """Fakes both toolchains, the system's and conda-forge's, as folders of scripts."""

    def setUp(self):
        super().setUp()
        for name in ("bin/c++", "bin/cmake", "conda/bin/cmake", "conda/targets/any/include/cuda.h"):
            self.program(name)
        self.program("bin/nvcc", "echo release 12.4")
        self.enterContext(mock.patch.dict(os.environ, PATH=f"{self.folder}/bin", clear=True))
        self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        self.fetch = self.enterContext(mock.patch.object(conda_forge, "fetch"))
        self.fetch.return_value = self.folder / "conda"

    def built(self, given=None):
        with zipfile.ZipFile(self.folder / EmptyWheel().build_wheel(self.folder, given)) as wheel:
            return wheel.read(f"weightmesh-{recipe.VERSION}.dist-info/WHEEL").decode()


class Choice(WithToolchains):
    def test_a_complete_system_fetches_nothing_and_promises_no_other_machine(self):
        self.assertRegex(self.built(), r"(?s)system's toolchain and nvcc.*none-linux_")
        self.fetch.assert_not_called()

    def test_an_nvcc_that_needs_a_new_driver_is_replaced(self):
        self.program("bin/nvcc", "echo release 13.0")
        self.assertIn("system's toolchain and conda-forge's nvcc", self.built())

    def test_an_nvcc_that_fails_is_replaced(self):
        self.program("bin/cmake", f'case "$*" in *{self.folder}/bin/nvcc*) exit 1; esac')
        self.assertIn("system's toolchain and conda-forge's nvcc", self.built())

    def test_a_compiler_that_fails_is_replaced_without_the_users_flags(self):
        os.environ["CPATH"] = "/elsewhere"
        self.program("bin/cmake", '[ "$1" != --build ]')
        self.program("conda/bin/cmake", '[ -z "$CPATH" ]')
        self.assertRegex(self.built(), r"(?s)conda-forge's toolchain.*none-manylinux_2_28_")

    def test_without_network_and_nvcc_the_system_builds_the_rest(self):
        self.fetch.side_effect = conda_forge.FetchError("no network")
        self.program("bin/nvcc", "exit 1")
        self.assertIn("(the system's toolchain)", self.built())

    def test_if_nothing_works_each_cause_is_named(self):
        self.fetch.side_effect = conda_forge.FetchError("no network")
        self.program("bin/cmake", "echo gRPC is missing; exit 1")
        with self.assertRaisesRegex(SystemExit, "(?s)gRPC is missing.*no network"):
            self.built()

    def test_a_toolchain_that_the_user_names_is_the_only_one(self):
        for wish, cmake in (("system", "bin/cmake"), ("conda-forge", "conda/bin/cmake")):
            os.environ["WEIGHTMESH_TOOLCHAIN"] = wish
            self.program(cmake, "exit 1")
            self.assertRaisesRegex(SystemExit, f"With (the )?{wish}", self.built)
            self.program(cmake)
        os.environ["WEIGHTMESH_TOOLCHAIN"] = "conda"
        self.assertRaisesRegex(SystemExit, "give auto, system or conda-forge", self.built)

    def test_pip_brings_the_tools_that_are_old_or_missing(self):
        os.environ["WEIGHTMESH_TOOLCHAIN"] = "system"
        self.program("bin/cmake", "echo cmake version 4.3.1")
        self.assertEqual(EmptyWheel().get_requires_for_build_wheel(), ["cmake>=4.4", "ninja"])
        self.program("bin/cmake", "echo cmake version 4.4.0")
        self.program("bin/ninja", "echo 1.11.1")
        self.assertEqual(EmptyWheel().get_requires_for_build_wheel(), [])


class Metadata(WithPrograms):
    def test_the_pages_of_both_wheels_get_a_description_and_the_repository(self):
        self.enterContext(mock.patch.dict(os.environ, WEIGHTMESH_PROJECT_URL="https://a.test/b"))
        for wheel in recipe.PackageWheel(), recipe.DaemonWheel():
            info = self.folder / wheel.prepare_metadata_for_build_wheel(self.folder)
            metadata = email.message_from_string((info / "METADATA").read_text())
            self.assertEqual(metadata["Project-URL"], "Repository, https://a.test/b")
            self.assertEqual(metadata["Description-Content-Type"], "text/markdown")
            self.assertIn("weightmesh run", metadata.get_payload())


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
    def commands(self, given):
        """The arguments with which CMake configures, and builds."""
        for cmake in "bin/cmake", "conda/bin/cmake":
            self.program(cmake, f'echo "$*" >>{self.folder}/commands')
        self.built(given)
        return (self.folder / "commands").read_text().splitlines()[-2:]

    def test_those_of_scikit_build_reach_cmake_and_win_over_the_recipe(self):
        os.environ["SKBUILD_CMAKE_DEFINE"] = "A=1;B=2"
        given = {"cmake.define.WEIGHTMESH_CUDA": "OFF", "skbuild.cmake.build-type": "Debug"}
        given.update({"cmake.args": ["-DC=3", "-DD=4;-DE=5"], "logging.level": "INFO"})
        configure, build = self.commands({**given, "build.verbose": "1", "build.tool-args": "-k0"})
        self.assertRegex(configure, "CUDA=ON .*CUDA=OFF -DA=1 -DB=2 .*TYPE=Debug -DC=3 -DD=4 -DE=5")
        self.assertIn("--verbose -- -k0", build)

    def test_the_users_folder_is_used_and_survives_a_failure(self):
        kept, given = self.program("Release/own"), {"build-dir": f"{self.folder}/{{build_type}}"}
        self.assertIn(f"-B {kept.parent} ", self.commands(given)[0])
        self.program("bin/cmake", "exit 1")
        self.built(given)
        self.assertTrue(kept.exists())

    def test_a_portable_wheel_is_portable_or_is_not_built(self):
        self.assertIn("manylinux_2_28", self.built({"portable": "yes"}))
        self.fetch.side_effect = conda_forge.FetchError("no network")
        self.assertRaisesRegex(SystemExit, "no network", self.built, {"portable": "yes"})

    def test_another_processor_gets_its_compiler_and_its_tag(self):
        configure, _ = self.commands({"processor": FOREIGN})
        self.assertRegex(configure, f"CXX_COMPILER=[^ ]*/{FOREIGN}-conda.*PROCESSOR={FOREIGN}")
        os.environ["_PYTHON_HOST_PLATFORM"] = f"linux-{FOREIGN}"
        self.assertIn(f"none-manylinux_2_28_{FOREIGN}", self.built())
        self.assertIn(f"none-linux_{FOREIGN}", self.built({"cmake.toolchain-file": "own.cmake"}))
        self.assertRaisesRegex(SystemExit, "on a machine", recipe.DaemonWheel().build_wheel, "")

    def test_what_cannot_be_followed_is_refused(self):
        for given, text in [
            ({"portabel": "yes"}, "no setting portabel.*portable"),
            ({"portable": "perhaps"}, "give yes or no"),
            ({"processor": "z80"}, "give x86_64 or aarch64"),
            ({"build-dir": "{what}"}, "may only have"),
            ({"build": "/any", "portable": "yes"}, "portable=yes can take effect"),
        ]:
            self.assertRaisesRegex(SystemExit, text, self.built, given)
        self.built({"portabel": "yes", "strict-config": "no"})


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

    def test_a_folder_that_an_old_pip_has_copied_names_the_cure(self):
        copy = self.folder / "tmp/copy"
        copy.mkdir(parents=True)
        for backend in ("client/python/build_backend.py", "deploy/wheel/daemon_wheel.py"):
            command = [sys.executable, shutil.copy(ROOT / backend, copy)]
            self.assertIn(b"--upgrade pip", subprocess.run(command, capture_output=True).stderr)

    def test_a_cache_that_cannot_be_written_names_the_cure(self):
        with mock.patch.dict(os.environ, XDG_CACHE_HOME=str(self.program("file"))):
            self.assertRaisesRegex(conda_forge.FetchError, "XDG_CACHE_HOME", conda_forge.fetch)


if __name__ == "__main__":
    unittest.main()
