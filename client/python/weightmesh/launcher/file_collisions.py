"""Guesses from a script's source whether several copies of it might overwrite the same files.

Each replica believes that it is rank 0, so the launcher warns when replicas share a folder. This
check only suppresses that warning for scripts that clearly do not need it.
"""

from __future__ import annotations

import ast
import re
import warnings
from pathlib import Path
from typing import Iterator, Sequence

# Any other module may write files where the script's text does not show it.
_PLAIN_MODULES = {
    *("__future__", "argparse", "collections", "dataclasses", "functools", "itertools", "math"),
    *("numpy", "random", "sys", "time", "torch", "typing", "weightmesh"),
}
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
    names = {getattr(node, "id", None) or getattr(node, "attr", "") for node in nodes}
    names.update(part for module in modules for part in module.split("."))
    if "is_writer" in names:
        return False
    is_plain = {module.partition(".")[0] for module in modules} <= _PLAIN_MODULES
    return not is_plain or any(map(_MAY_WRITE.search, names))


def _imports(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.Import):
        yield from (each.name for each in node.names)
    elif isinstance(node, ast.ImportFrom):
        yield from (f"{node.module}.{each.name}" for each in node.names)
