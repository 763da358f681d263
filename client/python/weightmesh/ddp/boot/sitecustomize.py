"""Installs the hooks of `weightmesh run --ddp` in a rank, without a change to the user's script.

The agent, which starts the ranks, puts this folder first in PYTHONPATH, so Python runs this file at
its start. The hooks replace functions of PyTorch. They are installed only when the script imports
PyTorch itself, because it may set environment variables before that.

The trainers of `weightmesh run --ranks` get this folder too, which keeps their ports private.
"""

from __future__ import annotations

import importlib.machinery
import importlib.util
import os
import sys
from types import ModuleType

_DDP_FOLDER = os.path.dirname(os.path.dirname(__file__))


def _load(spec: importlib.machinery.ModuleSpec | None) -> ModuleType:
    """Imports the module that `spec` describes."""
    assert spec is not None and spec.loader is not None
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _load_file(name: str, path: str) -> ModuleType:
    """Imports one file below the folder `ddp`, so that the package is not imported yet."""
    return _load(importlib.util.spec_from_file_location(name, os.path.join(_DDP_FOLDER, path)))


def _install_hooks(torch: ModuleType) -> None:
    """Imports the agent's own copy of weightmesh, and installs its hooks.

    The script's Python environment may have another release of weightmesh, or none.
    """
    if "weightmesh" not in sys.modules:
        path = os.path.join(os.path.dirname(_DDP_FOLDER), "__init__.py")
        _load(importlib.util.spec_from_file_location("weightmesh", path))
    importlib.import_module("weightmesh.ddp.hooks.install").install()


def _make_ports_private(torch: ModuleType) -> None:
    """Lets only this user connect to PyTorch's ports on loopback (src/ranks/private_ports.cc)."""
    import ctypes  # PyTorch has imported it already, and other programs need not pay for it

    if error := ctypes.CDLL(os.environ["WEIGHTMESH_RANK_LIBRARY"]).weightmesh_make_ports_private():
        raise OSError(error, f"cannot close PyTorch's ports to other users: {os.strerror(error)}")


def _run_next_sitecustomize() -> None:
    """Runs the sitecustomize of the system or the user, which this file hides."""
    sys.path[:] = [each for each in sys.path if each != os.path.dirname(__file__)]
    spec = importlib.machinery.PathFinder.find_spec(__name__)
    if spec is not None and spec.loader is not None:
        _load(spec)


_after_import = _load_file("_weightmesh_imports", "base/imports.py").after_import
if "WEIGHTMESH_RANK_LIBRARY" in os.environ:
    _after_import("torch", _make_ports_private)
if "WEIGHTMESH_DDP_FOLDER" in os.environ:  # the agent sets it for its ranks
    _after_import("torch", _install_hooks)
elif "WEIGHTMESH_STORE_PORT" in os.environ:  # the launcher sets it for --ranks
    _after_import("torch", _load_file("_weightmesh_store", "boot/loopback_store.py").install)
_run_next_sitecustomize()
