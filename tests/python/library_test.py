"""Which libweightmesh.so the Python package loads, and what it says of one that it cannot use."""
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import unittest

LIBRARY = pathlib.Path(os.environ["WEIGHTMESH_BUILD"]) / "lib/libweightmesh.so"
PACKAGE = pathlib.Path(__file__).resolve().parents[2] / "client/python/weightmesh"


class Loading(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory(prefix="weightmesh-")
        self.addCleanup(folder.cleanup)
        self.folder = pathlib.Path(folder.name)
        shutil.copytree(PACKAGE, self.folder / "weightmesh", ignore=shutil.ignore_patterns("*.so"))

    def version(self, library=None):
        """Asks a new Python for the version; returns the last line of what it says."""
        environment = {**os.environ, "PYTHONPATH": str(self.folder), "WEIGHTMESH_LIBRARY": str(library or "")}
        command = [sys.executable, "-B", "-c", "import weightmesh; print(weightmesh.version())"]
        python = subprocess.run(
            command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        return python.stdout.splitlines()[-1]

    def library(self, code):
        path = self.folder / "other.so"
        compiler = os.environ.get("CC", "cc")
        subprocess.run([compiler, "-shared", "-fPIC", "-xc", "-", "-o", path], input=code, text=True, check=True)
        return path

    def test_the_library_beside_the_package_needs_no_setting(self):
        shutil.copy(LIBRARY, self.folder / "weightmesh")
        self.assertRegex(self.version(), r"^\d+\.\d+\.\d+$")

    def test_a_library_that_is_older_than_the_package_is_refused(self):
        old = self.library('const char* weightmesh_version(void) { return "0.0.9"; }')
        self.assertIn(f"{old} is libweightmesh 0.0.9 and older than the Python package", self.version(old))

    def test_an_installed_package_knows_its_release(self):
        (self.folder / "weightmesh/version.txt").write_text("999.0.0\n")
        self.assertIn("older than the Python package (999.0.0)", self.version(LIBRARY))

    def test_any_other_library_is_refused(self):
        self.assertIn("undefined symbol: weightmesh_version. Install the wheel", self.version(self.library("int x;")))

    def test_without_a_library_the_cure_is_named(self):
        self.assertIn("set WEIGHTMESH_LIBRARY to the path", self.version("/nowhere/libweightmesh.so"))


if __name__ == "__main__":
    unittest.main()
