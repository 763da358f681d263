"""Python runs this at the start of a rank, because the agent puts its folder into PYTHONPATH.

It imports nothing large: a script may set variables before it imports PyTorch.
"""

from __future__ import annotations

import importlib.machinery
import importlib.util
import os
import sys
from types import ModuleType

_DDP_FOLDER = os.path.dirname(os.path.dirname(__file__))


def _load(spec: importlib.machinery.ModuleSpec | None) -> ModuleType:
    assert spec is not None and spec.loader is not None
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _install_hooks(torch: ModuleType) -> None:
    """Takes the agent's own package. The script's Python may have another release, or none."""
    if "weightmesh" not in sys.modules:
        path = os.path.join(os.path.dirname(_DDP_FOLDER), "__init__.py")
        _load(importlib.util.spec_from_file_location("weightmesh", path))
    importlib.import_module("weightmesh.ddp.hooks").install()


def _run_hidden_one() -> None:
    """The system or the user may have a sitecustomize, too."""
    sys.path[:] = [each for each in sys.path if each != os.path.dirname(__file__)]
    spec = importlib.machinery.PathFinder.find_spec(__name__)
    if spec is not None and spec.loader is not None:
        _load(spec)


if "WEIGHTMESH_DDP_FOLDER" in os.environ:
    _path = os.path.join(_DDP_FOLDER, "imports.py")
    _imports = _load(importlib.util.spec_from_file_location("_weightmesh_imports", _path))
    _imports.after_import("torch", _install_hooks)
_run_hidden_one()
