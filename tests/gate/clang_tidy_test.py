"""Tests that clang_tidy.py gives each file the verdict that it would get alone.

To save time, that script checks many files as one translation unit. These tests run the real
clang-tidy on tiny files, with one rule that forbids `typedef`.
"""

import contextlib
import io
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import clang_tidy

RULES = "{Checks: '-*,modernize-use-using', WarningsAsErrors: '*'}"
GOOD = "using Number = int;\n"
BAD = "typedef long Count;\n"


class TogetherTest(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.folder / ".clang-tidy").write_text(RULES)
        self.enterContext(contextlib.chdir(self.folder))
        self.enterContext(mock.patch.object(clang_tidy, "PASSED", self.folder))

    def check(self, texts):
        """Returns whether the files pass, and what is printed."""
        for name, text in texts.items():
            Path(name).write_text(text)
        with contextlib.redirect_stdout(io.StringIO()) as printed:
            passed = clang_tidy.check_together(list(map(Path, texts)), clang_tidy.CPP, b"")
        return passed, printed.getvalue()

    def test_a_finding_is_reported_in_whichever_file_it_is(self):
        good = {"a.h": GOOD, "b.cc": GOOD, "c.cc": GOOD}
        self.assertEqual(self.check(good), (True, ""))
        for name in good:
            passed, printed = self.check({**good, name: BAD})
            self.assertFalse(passed, name)
            self.assertIn(f"{name}:1:1: error: use 'using'", printed)

    def test_files_may_give_one_name_to_different_things(self):
        texts = {"a.cc": "static int limit;\n", "b.cc": "static long limit;\n"}
        self.assertEqual(self.check(texts), (True, ""))

    def test_a_header_that_is_not_listed_is_not_reported(self):
        Path("old.h").write_text(BAD)
        self.assertEqual(self.check({"a.cc": '#include "old.h"\n', "b.cc": GOOD}), (True, ""))


if __name__ == "__main__":
    unittest.main()
