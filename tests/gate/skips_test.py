"""skips.py finds each kind of skip in the results of a real CTest."""

import subprocess
import sys
import tempfile
import unittest
from pathlib import Path


def judge(script, build="release", name="some_test"):
    """The exit status and the output of skips.py, after CTest has run one shell script."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "test.sh").write_text(script)
        Path(folder, "CTestTestfile.cmake").write_text(
            f"add_test({name} sh test.sh)\n"
            f"set_tests_properties({name} PROPERTIES SKIP_RETURN_CODE 77)\n"
        )
        subprocess.check_output(["ctest", "--output-junit", "results.xml"], cwd=folder)
        skips = Path(__file__).resolve().with_name("skips.py")
        command = [sys.executable, skips, build, "results.xml"]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    return done.returncode, done.stdout


class Skips(unittest.TestCase):
    def test_a_whole_run_passes(self):
        self.assertEqual(judge("echo '[       OK ] A.IsSkipped (0 ms)'; echo OK"), (0, ""))

    def test_each_kind_of_skip_fails(self):
        for script in (
            "exit 77",
            "echo '[  SKIPPED ] Suite.Name (0 ms)'",
            "echo '  YOU HAVE 1 DISABLED TEST'",
            "echo 'OK (skipped=2)' >&2",
            "echo 'Left out: the completion of zsh'",
            "echo 'link-1gbit: left out, because iperf3 did not run'",
        ):
            with self.subTest(script):
                status, output = judge(script)
                self.assertEqual(status, 1)
                self.assertIn("SKIPPED: release some_test: ", output)

    def test_a_skip_is_allowed_only_where_the_list_names_it(self):
        script = "echo '[  SKIPPED ] ForkTest.ForksAmidAttachesAndDetaches (0 ms)'"
        self.assertEqual(judge(script, "asan", "client_fork_test")[0], 0)
        self.assertEqual(judge(script, "release", "client_fork_test")[0], 1)


if __name__ == "__main__":
    unittest.main()
