"""Tests results.py, which sums up CTest's results and fails CI on a skip that is not allowed.

Each case runs a real CTest on one fake test, which prints the output of GoogleTest, of unittest or
of a script.
"""

import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

GOOGLE = "[ RUN      ] A.One\n[       OK ] A.One (0 ms)\n[ RUN      ] {0}\n{1} {0} (0 ms)\n"
GOOGLE_SKIP = "a.cc:3: Skipped\nthe reason\n[  SKIPPED ]"
UNITTEST = "test_a (a.A.test_a){} ... skipped 'the reason'\n\nRan 2 tests in 0.0s\n"


def judge(output, *options, status=0, run="release", name="some_test", program="sh", of="stdout"):
    """Runs a fake test that prints `output`. Returns the exit status and lines of results.py."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "output").write_text(output)
        Path(folder, "CTestTestfile.cmake").write_text(
            f'add_test({name} {program} -c "cat output && exit {status}")\n'
            f"set_tests_properties({name} PROPERTIES SKIP_RETURN_CODE 77)\n"
        )
        subprocess.run(["ctest", "--output-junit", f"{run}.xml"], cwd=folder, capture_output=True)
        results = Path(__file__).resolve().with_name("results.py")
        command = [sys.executable, results, *options, f"{run}.xml"]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    return done.returncode, getattr(done, of).splitlines()


class Results(unittest.TestCase):
    def test_cases_are_counted(self):
        for output, passed in (
            (GOOGLE.format("A.IsSkipped", "[       OK ]"), 2),
            ("Ran 7 tests in 0.1s\n\nOK\n", 7),
            ("a script\n", 1),
        ):
            with self.subTest(output):
                last = f"{passed} passed, 0 failed, 0 skipped"
                self.assertEqual(judge(output, "--strict"), (0, [last]))

    def test_failures_are_named(self):
        lines = ["FAILED: lint", "FAILED: release some_test", "4 passed, 2 failed, 0 skipped"]
        output = GOOGLE.format("A.Two", "[  FAILED  ]")
        self.assertEqual(judge(output, "--passed=3", "--failed=lint", status=1), (1, lines))

    def test_the_cause_of_a_failure_is_repeated(self):
        noise = "noise\n" * 100
        for cause, after in ("ERROR: test_a", noise), ("a.cc:3: Failure", noise), ("it hangs", ""):
            _, lines = judge(f"{noise}{cause}\n{after}", status=1, of="stderr")
            self.assertIn(f"  {cause}", lines)
            self.assertLess(len(lines), 20)

    def test_a_program_that_is_missing_is_no_skip(self):
        lines = ["FAILED: release some_test", "0 passed, 1 failed, 0 skipped"]
        self.assertEqual(judge("", program="./missing"), (1, lines))

    def test_each_kind_of_skip_has_its_reason_and_fails_in_ci(self):
        for output, status, reason in (
            ("the reason\n", 77, "the reason"),
            (GOOGLE.format("A.Two", GOOGLE_SKIP), 0, "the reason"),
            ("  YOU HAVE 1 DISABLED TEST\n", 0, "1 DISABLED TEST"),
            (UNITTEST.format(""), 0, "the reason"),
            (UNITTEST.format("\nIts docstring."), 0, "the reason"),
            ("Left out: the reason\n", 0, "the reason"),
            ("link-1gbit: left out, because the reason\n", 0, "the reason"),
        ):
            with self.subTest(output):
                code, lines = judge(output, status=status)
                last = f"{int(status == 0)} passed, 0 failed, 1 skipped"
                self.assertEqual((code, lines[0], lines[-1]), (0, f"Skipped: {reason}", last))
                self.assertEqual(judge(output, "--strict", status=status)[0], 1)

    def test_a_skip_is_allowed_only_where_the_list_names_it(self):
        output = GOOGLE.format("ForkTest.ForksAmidAttachesAndDetaches", GOOGLE_SKIP)
        self.assertEqual(judge(output, "--strict", run="asan", name="client_fork_test")[0], 0)
        self.assertEqual(judge(output, "--strict", run="release", name="client_fork_test")[0], 1)
