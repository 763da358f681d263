"""Sums up runs of CTest: what was skipped and why, what has failed, and a last line that counts.

It counts the cases of GoogleTest and unittest. Any other test counts as one.
"""

from __future__ import annotations

import argparse
import re
import sys
from collections import defaultdict
from fnmatch import fnmatchcase
from pathlib import Path
from xml.etree import ElementTree

ALLOWED = Path(__file__).with_name("allowed_skips.txt")
NAMES_SHOWN = 3  # the most tests that are listed for one reason to skip
LINES_SHOWN, COLUMNS_SHOWN = 12, 200  # how much of a failed test's output is repeated

# How a test says that a part of it did not run.
SKIPS = (
    r"(?:: Skipped\n(?P<why>.*)\n+)?\[  SKIPPED \] (?P<part>[^\s,]+).* \(\d+ ms\)$",  # GoogleTest
    r"YOU HAVE (?P<why>\d+ DISABLED TESTS?)",
    r"^(?P<part>\w+) \(.*\)(?:\n.*)?? \.\.\. skipped ['\"](?P<why>.*)['\"]$",  # unittest
    r"^Left out: (?P<why>.*)",  # scripts
    r"^(?P<part>.*): left out, because (?P<why>.*)",  # benchmarks
)


def repeat_failure(name: str, seconds: float, output: str) -> None:
    """Shows the first failure, or else the last lines, because CI may keep only a log's end."""
    failure = re.search(r"^(FAIL|ERROR): |^.*: Failure$", output, re.M)
    lines = output[failure.start() :].splitlines() if failure else output.splitlines()
    print(f"{name}, after {seconds:.0f} s:", file=sys.stderr)
    for line in lines[:LINES_SHOWN] if failure else lines[-LINES_SHOWN:]:
        print(f"  {line[:COLUMNS_SHOWN]}", file=sys.stderr)


class Results:
    def __init__(self) -> None:
        self.passed = 0
        self.failed: list[str] = []
        self.skipped: dict[str, list[str]] = defaultdict(list)  # by reason

    def add(self, run: str, test: ElementTree.Element) -> None:
        """Counts one CTest test, by finding the passed and skipped cases in its output."""
        name = f"{run} {test.get('name')}"
        output = test.findtext("system-out", "")
        if test.find("skipped[@message='SKIP_RETURN_CODE=77']") is not None:
            self.skipped[output.strip().rpartition("\n")[2]].append(name)
            return
        skips = [found.groupdict() for line in SKIPS for found in re.finditer(line, output, re.M)]
        for skip in skips:
            self.skipped[skip["why"] or ""].append(f"{name} {skip.get('part', '')}".strip())
        google = "[ RUN      ]" in output
        ran = re.search(r"^Ran (\d+) tests?", output, re.M)
        if google:
            self.passed += output.count("[       OK ]")
        if test.get("status") != "run":
            self.failed.append(name)
            repeat_failure(name, float(test.get("time", 0)), output)
        elif not google:
            self.passed += max(int(ran[1]) - len(skips), 0) if ran else 1


def read_allowed() -> list[str]:
    """Returns the patterns of tests that may be skipped. Each line is `pattern | reason`."""
    patterns = []
    for line in ALLOWED.read_text().splitlines():
        if line and not line.startswith("#"):
            pattern, _, reason = line.partition(" | ")
            if not reason.strip():
                sys.exit(f"{ALLOWED}: add ' | ' and a reason to: {line}")
            patterns.append(pattern)
    return patterns


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("files", nargs="*", type=Path, help="of ctest --output-junit: RUN.xml")
    parser.add_argument("--strict", action="store_true", help=f"allow only the skips in {ALLOWED}")
    parser.add_argument("--passed", type=int, default=0, help="the number of other checks")
    parser.add_argument("--failed", action="append", default=[], help="the name of another check")
    options = parser.parse_intermixed_args()
    results = Results()
    results.passed, results.failed = options.passed, options.failed
    for file in options.files:
        try:
            tests = list(ElementTree.parse(file).iter("testcase"))
        except (OSError, ElementTree.ParseError) as error:
            results.failed.append(f"CTest has left no results: {error}")
            continue
        if not tests:
            results.failed.append(f"{file.stem}: no test ran")
        for test in tests:
            results.add(file.stem, test)

    allowed = read_allowed() if options.strict else ["*"]
    skipped = 0
    for reason, names in results.skipped.items():
        rest = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
        print(f"Skipped: {reason or 'no reason given'}\n  {', '.join(names[:NAMES_SHOWN])}{rest}")
        for name in names:
            if any(fnmatchcase(name, pattern) for pattern in allowed):
                skipped += 1
            else:
                results.failed.append(f"{name} is skipped, and {ALLOWED.name} does not allow that")
    for name in results.failed:
        print(f"FAILED: {name}")
    print(f"{results.passed} passed, {len(results.failed)} failed, {skipped} skipped")
    return 1 if results.failed else 0


if __name__ == "__main__":
    sys.exit(main())
