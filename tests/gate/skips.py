"""Lists what a run of CTest has skipped. Fails if allowed_skips.txt does not name all of it."""

from __future__ import annotations

import argparse
import re
import sys
from fnmatch import fnmatchcase
from pathlib import Path
from xml.etree import ElementTree

ALLOWED = Path(__file__).with_name("allowed_skips.txt")

# How a test that passes says that a part of it did not run. The group names the part.
SKIP_LINES = (
    r"\[  SKIPPED \] ([^\s,]+).* \(\d+ ms\)$",  # GoogleTest
    r"YOU HAVE (\d+ DISABLED TESTS?)",
    r"^OK \((skipped=\d+)",  # unittest
    r"^(Left out: .*)",  # scripts
    r"^(.*: left out, because .*)",  # benchmarks
)


def read_allowed() -> dict[str, str]:
    """Returns the reason for each pattern."""
    reasons = {}
    for line in ALLOWED.read_text().splitlines():
        if line and not line.startswith("#"):
            pattern, _, reason = line.partition(" | ")
            if not reason.strip():
                sys.exit(f"{ALLOWED}: add ' | ' and a reason to: {line}")
            reasons[pattern] = reason
    return reasons


def skipped_parts(test: ElementTree.Element) -> list[str]:
    if test.get("status") not in ("run", "fail"):
        return ["the whole test"]
    output = test.findtext("system-out", "")
    return [part for line in SKIP_LINES for part in re.findall(line, output, re.MULTILINE)]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("build", help="the name of the build, such as release")
    parser.add_argument("results", help="the file of ctest --output-junit")
    options = parser.parse_args()
    try:
        results = ElementTree.parse(options.results)
    except (OSError, ElementTree.ParseError) as error:
        sys.exit(f"The results of CTest cannot be read: {error}")
    allowed = read_allowed()
    status = 0
    for test in results.iter("testcase"):
        for part in skipped_parts(test):
            skip = f"{options.build} {test.get('name')}: {part}"
            reasons = [why for pattern, why in allowed.items() if fnmatchcase(skip, pattern)]
            if reasons:
                print(f"Skipped, as allowed: {skip} ({reasons[0]})")
            else:
                print(f"SKIPPED: {skip}")
                status = 1
    if status:
        print(f"CI allows only the skips in {ALLOWED}. The tests' output is in {options.results}")
    return status


if __name__ == "__main__":
    sys.exit(main())
