"""Checks that the product's folders form layers, and that none is too large to survey.

Usage: folders.py ROOT

Two folders with the same parent may not depend on each other, directly or by way of others. The
files that lie in a folder itself count as one more such folder. An #include is a dependency, and so
is any Python import, even one within a function. Exits with 1 after printing any complaint.
"""

from __future__ import annotations

import ast
import graphlib
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

PACKAGE = Path("client/python/weightmesh")
PRODUCT = "proto", "cuda", "daemon", "client"
COMPILED = ".c", ".cc", ".cu", ".h", ".hpp"
SOURCES = *COMPILED, ".js", ".proto", ".py", ".sh"
FILES_MAX = 30


def imported_files(root: Path, file: Path) -> Iterator[Path]:
    for node in ast.walk(ast.parse((root / file).read_text(encoding="utf-8"))):
        if isinstance(node, ast.ImportFrom) and node.level:
            base = file.parents[node.level - 1].joinpath(*(node.module or "").split("."))
            for name in node.names:
                candidates = base / f"{name.name}.py", base.with_suffix(".py"), base / "__init__.py"
                yield next(each for each in candidates if (root / each).exists())


def included_files(root: Path, file: Path) -> Iterator[Path]:
    names = re.findall(r'(?m)^#include "(.+?)"', (root / file).read_text(encoding="utf-8"))
    return (Path(name) for name in names if (root / name).exists())


def branches(first: Path, second: Path) -> tuple[str, str]:
    """The folders in which the ways to two files part. A file's own folder ends with a slash."""
    common = next(folder for folder in first.parents if folder in second.parents)

    def branch(file: Path) -> str:
        below = file.relative_to(common).parts
        return f"{common}/{below[0] if len(below) > 1 else ''}"

    return branch(first), branch(second)


def cycles(dependencies: list[tuple[Path, Path]]) -> Iterator[str]:
    # For each folder, the others that it uses, each with one example.
    graph: dict[str, dict[str, str]] = defaultdict(dict)
    for user, used in dependencies:
        source, target = branches(user, used)
        if source != target:
            graph[source][target] = f"{user} uses {used}"
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        cycle = error.args[1][::-1]
        examples = (graph[source][target] for source, target in zip(cycle, cycle[1:]))
        yield "These folders depend on each other:\n  " + "\n  ".join(examples)


def main() -> int:
    root = Path(sys.argv[1])
    files = sorted(file.relative_to(root) for file in (root / PACKAGE).rglob("*.py"))
    dependencies = [(file, used) for file in files for used in imported_files(root, file)]
    others = (file.relative_to(root) for each in PRODUCT for file in (root / each).rglob("*"))
    compiled = sorted(file for file in others if file.suffix in COMPILED)
    dependencies += [(file, used) for file in compiled for used in included_files(root, file)]
    sources = (file for each in (*PRODUCT, "deploy", "tests") for file in (root / each).rglob("*"))
    sizes = Counter(file.parent for file in sources if file.suffix in SOURCES)
    faults = [*cycles(dependencies)]
    faults += [
        f"{x} has {n} source files; divide it by job" for x, n in sizes.items() if n > FILES_MAX
    ]
    print(*faults, f"{len(dependencies)} dependencies, {len(faults)} complaints", sep="\n")
    return 1 if faults or not dependencies else 0


if __name__ == "__main__":
    sys.exit(main())
