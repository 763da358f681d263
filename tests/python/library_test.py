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

    def test_the_launcher_starts_without_importing_the_mesh(self):
        code = "import sys, weightmesh._command; print('weightmesh._mesh.mesh' in sys.modules)\n"
        code += "from weightmesh import *; print(Mesh.__name__, 'Mesh' in dir(weightmesh))"
        said = subprocess.check_output([sys.executable, "-Bc", code], cwd=self.folder, text=True)
        self.assertEqual(said.split(), ["False", "Mesh", "True"])

    def test_a_library_of_another_release_is_refused(self):
        for version in "0.0.9", "999.0.0":
            other = self.library(f'const char* weightmesh_version(void) {{ return "{version}"; }}')
            self.assertIn(f"{other} is libweightmesh {version}, and the Python package is", self.version(other))

    def test_any_other_library_is_refused(self):
        self.assertIn("undefined symbol: weightmesh_version. Install the wheel", self.version(self.library("int x;")))

    def test_without_a_library_the_cure_is_named(self):
        self.assertIn("set WEIGHTMESH_LIBRARY to the path", self.version("/nowhere/libweightmesh.so"))


if __name__ == "__main__":
    unittest.main()
