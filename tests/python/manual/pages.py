"""Page: the code blocks of a page of the manual, and the comparison of its output with a run's.

The tests of the manual run each page's commands, and check that the output which the page shows
really appears. Numbers, times and ids differ between runs, so a shown line is first turned into a
regular expression.
"""

import os
import re
import sys

from daemons import CHECKOUT

# Maps each kind of token in a shown line to the pattern that replaces it; None keeps it literal. In
# order: an address, "...", a hexadecimal id, a number with a unit, a number, spaces, the rest.
_VARIABLE = {
    r"\d+\.\d+\.\d+\.\d+(?::\d+)?": None,
    r"\s*\.\.\.\s*": r".*",
    r"(?<!\w)(?=[0-9]*[a-f])[0-9a-f]{6,}\b": r"[0-9a-f]+",
    r"\d[\d.,]* ?(?:[uµm]?s|min|h|[kKMG]?i?B|[kMG]?bit)\b": r"\d[\d.,]* ?[a-zA-Zµ]+(?: \d+ \w+)?",
    r"\d+(?:[.,]\d+)*(?:e[-+]\d+)?": r"\d+(?:[.,]\d+)*(?:e[-+]\d+)?",
    r" +": r" +",
    r".": None,
}
_TOKEN = re.compile("|".join(f"({each})" for each in _VARIABLE))


def _pattern(line):
    patterns = list(_VARIABLE.values())
    parts = (patterns[m.lastindex - 1] or re.escape(m[0]) for m in _TOKEN.finditer(line.strip()))
    return rf"(?m)^ *{''.join(parts)} *$"


def missing_lines(shown, output):
    """The lines of `shown` that `output` lacks. Numbers may differ, and "..." matches any text."""
    return [line for line in shown.splitlines() if not re.search(_pattern(line), output)]


def record(output):
    """With WEIGHTMESH_TEST_TRANSCRIPT a test prints the real output, for pasting into the page."""
    if os.environ.get("WEIGHTMESH_TEST_TRANSCRIPT"):
        print(output, file=sys.stderr, flush=True)


class Page:
    """A test takes the blocks in their order, and asserts at its end that none are `left`."""

    def __init__(self, path):
        self.text = (CHECKOUT / path).read_text(encoding="utf-8")
        self.left = re.findall(r"(?ms)^```(\w+)\n(.*?)^```", self.text)

    def first(self, language):
        return next(block for found, block in self.left if found == language)

    def take(self, language):
        found, block = self.left.pop(0)
        assert found == language, f"the page's next block is not {language}:\n{block}"
        return block
