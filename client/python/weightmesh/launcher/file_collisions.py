"""Guesses from a script's source whether several copies of it might overwrite the same files.

`weightmesh run` may start several copies of a script in one folder. Each believes that it is rank
0, so the launcher warns that they will write to the same files. This check only suppresses that
warning for scripts that clearly do not need it: those that call weightmesh.is_writer(), which is
true in only one copy, and those that show no sign of writing at all.
"""

from __future__ import annotations

import ast
import re
import warnings
from pathlib import Path
from collections.abc import Iterator, Sequence

# Modules that write files only through names that _MAY_WRITE matches. Any other module may write
# files where the script's text does not show it.
_PLAIN_MODULES = {
    *("__future__", "argparse", "collections", "dataclasses", "functools", "itertools", "math"),
    *("numpy", "random", "sys", "time", "torch", "typing", "weightmesh"),
}
# Parts of identifiers that suggest writing a file, or running code that this check cannot see.
_MAY_WRITE = re.compile(
    r"(?i)save|dump|open|writ|export|file|memmap|checkpoint|tensorboard|hub|import|^exec$"
)


def may_collide(command: Sequence[str]) -> bool:
    """False only for a Python script that clearly writes no files, or that uses is_writer."""
    if not command[0].endswith(".py"):
        return True
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # the trainers show them
            nodes = list(ast.walk(ast.parse(Path(command[0]).read_bytes())))
    except (OSError, SyntaxError, ValueError, RecursionError):
        return True
    modules = {name for node in nodes for name in _imports(node)}
    # All variable names (ast.Name.id) and attribute names (ast.Attribute.attr) in the script.
    names = {getattr(node, "id", None) or getattr(node, "attr", "") for node in nodes}
    names.update(part for module in modules for part in module.split("."))
    if "is_writer" in names:
        return False
    is_plain = {module.partition(".")[0] for module in modules} <= _PLAIN_MODULES
    return not is_plain or any(map(_MAY_WRITE.search, names))


def _imports(node: ast.AST) -> Iterator[str]:
    """The dotted names that this node imports; none if it is not an import statement."""
    if isinstance(node, ast.Import):
        yield from (each.name for each in node.names)
    elif isinstance(node, ast.ImportFrom):
        yield from (f"{node.module}.{each.name}" for each in node.names)
