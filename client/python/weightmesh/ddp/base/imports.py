"""Runs a function right after the script has imported a module, so that the module can be patched.

`weightmesh run --ddp` patches PyTorch and some frameworks in this way. Importing them ourselves
would be slow, and too early for a script that sets environment variables first.
boot/sitecustomize.py loads this file without its package, so it must have no relative imports.
"""

from __future__ import annotations

import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Callable
from collections.abc import Sequence


def after_import(name: str, act: Callable[[ModuleType], None]) -> None:
    """Calls act(module) as soon as that module is imported, which may be now."""
    if name in sys.modules:
        act(sys.modules[name])
    else:
        sys.meta_path.insert(0, _Finder(name, act))


class _Finder:
    """An import hook. It lets the other finders locate the module, and wraps its loader."""

    def __init__(self, name: str, act: Callable[[ModuleType], None]) -> None:
        self._name, self._act = name, act
        # Prevents a recursion: we ask all finders, and another import hook may do the same.
        self._is_searching = False

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != self._name or self._is_searching:
            return None
        self._is_searching = True
        try:
            finders = (each for each in sys.meta_path if hasattr(each, "find_spec"))
            spec = next(filter(None, (x.find_spec(name, path, target) for x in finders)), None)
        finally:
            self._is_searching = False
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def execute_and_act(module: ModuleType) -> None:
                execute(module)
                if module.__name__ == name:  # a loader may serve several modules
                    self._act(module)

            spec.loader.exec_module = execute_and_act  # type: ignore[method-assign]
        return spec
