"""Checks that every link of the manual leads to a file of the repository, and to a heading there.

Also checks that every page exists that a message, a comment or a build rule names.

Usage: links.py ROOT
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path

FOLDERS = (".github", "client", "cuda", "daemon", "deploy", "proto", "tests")
SOURCES = {".c", ".cc", ".cu", ".h", ".hpp", ".proto", ".py", ".ipynb", ".sh", ".js", ".html"}
SOURCES |= {".cmake", ".txt", ".in", ".toml", ".yaml", ".yml", ".conf", ".service", ".textproto"}
# Pages that an installation or a script writes.
GENERATED = {"usr/share/doc/weightmesh/README.md", "tables.md"}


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


def missing_pages(source: Path, root: Path) -> Iterator[str]:
    """A name is relative to the source's folder, or to any folder above it."""
    words = source.read_text(encoding="utf-8", errors="replace").split()
    text = " ".join(word for word in words if ".md" in word and "://" not in word)
    folders = [root / folder for folder in source.relative_to(root).parents]
    for name, anchor in re.findall(r"((?:[\w.-]+/)*[\w-]+\.md)\b(?:#([\w-]+))?", text):
        pages = [folder / name for folder in folders if (folder / name).is_file()]
        if not pages and name not in GENERATED:
            yield f"{source}: there is no page {name}"
        elif pages and anchor and anchor not in anchors(pages[0]):
            yield f"{source}: {name} has no heading {anchor}"


def main() -> int:
    root = Path(sys.argv[1])
    files = [*root.iterdir(), *(file for name in FOLDERS for file in root.glob(f"{name}/**/*"))]
    pages = [file for file in files if file.suffix == ".md"]
    sources = [file for file in files if file.suffix in SOURCES]
    faults = [fault for page in pages for fault in broken_links(page)]
    faults += [fault for source in sources for fault in missing_pages(source, root)]
    print(*faults, f"{len(pages)} pages looked at, {len(faults)} complaints", sep="\n")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
