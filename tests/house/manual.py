"""Checks the reference of Mesh and the list of warnings against the sources.

Usage: manual.py ROOT

The reference page must list exactly the public arguments, methods and attributes of Mesh, with
their defaults. Each phrase on the page of warnings must occur in the sources, and each warning that
the Python package logs must be on that page. Exits with 1 after printing any mismatch.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

PACKAGE = "client/python/weightmesh"
REFERENCE = "client/docs/reference.md"
WARNINGS = "client/docs/warnings.md"
SOURCES = (
    f"{PACKAGE}/**/*.py",
    "client/src/**/*.cc",
    "client/include/**/*.hpp",
    "proto/shortfall.h",
    "daemon/**/local_member.cc",
    "daemon/**/straggler_detector.cc",
)


def rows(text: str) -> list[list[str]]:
    """The cells of those rows of tables that begin with code."""
    return [row.split(" | ") for row in re.findall(r"(?m)^\| (`.*) \|$", text)]


def code_in(cell: str) -> list[str]:
    return re.findall(r"`([^`]+)`", cell)


def section(page: str, heading: str) -> dict[str, str]:
    """The second cell of each name in the tables below a heading."""
    text = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return {name: cells[1] for cells in rows(text) for name in code_in(cells[0])}


def defaults(function: ast.FunctionDef) -> dict[str, str | None]:
    """The default of each argument but self, as code. None: the argument is required."""
    given = function.args
    values = [None] * (len(given.args) - len(given.defaults)) + given.defaults + given.kw_defaults
    return {
        argument.arg: value and ast.unparse(value).replace("'", '"')
        for argument, value in zip(given.args + given.kwonlyargs, values)
        if argument.arg != "self"
    }


def call_of(function: ast.FunctionDef) -> str:
    words = (f"{name}={value}" if value else name for name, value in defaults(function).items())
    return f"{function.name}({', '.join(words)})"


def reference_faults(root: Path) -> Iterator[str]:
    page = (root / REFERENCE).read_text(encoding="utf-8")
    module = ast.parse((root / PACKAGE / "_mesh/mesh.py").read_text(encoding="utf-8"))
    classes = {node.name: node for node in module.body if isinstance(node, ast.ClassDef)}
    functions = [node for node in classes["Mesh"].body if isinstance(node, ast.FunctionDef)]
    properties = {each.name for each in functions if each.decorator_list}
    assigned = {
        node.attr
        for node in ast.walk(classes["Mesh"])
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and ast.unparse(node.value) == "self"
    }
    (arguments,) = (defaults(each) for each in functions if each.name == "__init__")
    in_code = {
        "Arguments": arguments,
        "Methods": [call_of(each) for each in functions if each.name not in properties],
        "Attributes": properties | assigned,
        "Round": [n.target.id for n in classes["Round"].body if isinstance(n, ast.AnnAssign)],
    }
    for heading, names in in_code.items():
        public = {name for name in names if not name.startswith("_")}
        described = section(page, heading).keys()
        yield from (f"{REFERENCE}: {heading} lacks {name}" for name in sorted(public - described))
        yield from (f"{REFERENCE}: the code has no {name}" for name in sorted(described - public))
    # For None the page gives the value that the library then chooses.
    for name, cell in section(page, "Arguments").items():
        default = arguments.get(name, "None")
        if default != "None" and cell != (f"`{default}`" if default else "required"):
            yield f"{REFERENCE}: the default of {name} is {default}, not {cell}"


def logged_warnings(file: Path) -> Iterator[str]:
    """Yields the format strings of a file's warnings, unless they only pass on another text."""
    for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "_log.warning":
            text = getattr(node.args[0], "value", "")
            if isinstance(text, str) and re.search(r"\w{3}", text):
                yield text


def warning_faults(root: Path) -> Iterator[str]:
    page = (root / WARNINGS).read_text(encoding="utf-8")
    phrases = [phrase for cells in rows(page) for phrase in code_in(cells[0])]
    files = sorted(file for pattern in SOURCES for file in root.glob(pattern))
    sources = "".join(file.read_text(encoding="utf-8") for file in files)
    sources = re.sub(r"""["']\n\s*f?["']""", "", sources)  # joins the lines of each message
    for phrase in phrases:
        if phrase not in sources:
            yield f"{WARNINGS}: no message says '{phrase}'"
    # A phrase of one or two words could be part of any new message by chance.
    telling = [phrase for phrase in phrases if len(phrase.split()) > 2]
    for file in (file for file in files if file.suffix == ".py"):
        for text in logged_warnings(file):
            if not any(each in text for each in telling) and not text.startswith(tuple(phrases)):
                yield f"{WARNINGS} lacks this warning of {file.name}: {text}"


def main() -> int:
    root = Path(sys.argv[1])
    faults = [*reference_faults(root), *warning_faults(root)]
    print(*faults, f"{len(faults)} complaints", sep="\n")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
