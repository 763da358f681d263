"""Checks that every link of the manual leads to a file of the repository, and to a heading there.

Usage: links.py ROOT
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path

FOLDERS = (".github", "client", "cuda", "daemon", "deploy", "proto", "tests")


def prose(page: Path) -> str:
    return re.sub(r"(?ms)^ *```.*?^ *```", "", page.read_text(encoding="utf-8"))


def anchors(page: Path) -> set[str]:
    """The names that GitHub gives to the headings."""
    headings = re.findall(r"(?m)^#+ (.*)", prose(page))
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def broken_links(page: Path) -> Iterator[str]:
    for link in re.findall(r"\]\(([^)\s]+)\)", re.sub(r"`[^`\n]*`", "", prose(page))):
        if "://" in link:
            continue
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            yield f"{page}: the link {link} leads nowhere"


def main() -> int:
    root = Path(sys.argv[1])
    pages = list(root.glob("*.md"))
    pages += [page for name in FOLDERS for page in root.glob(f"{name}/**/*.md")]
    faults = [fault for page in pages for fault in broken_links(page)]
    print(*faults, f"{len(pages)} pages looked at, {len(faults)} complaints", sep="\n")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
