"""Python runs this at the start of a rank, because the agent puts its folder into PYTHONPATH.

It imports nothing large: a script may set variables before it imports PyTorch.
"""

from __future__ import annotations

import importlib.machinery
import importlib.util
import os
import sys
from typing import Any

# After the import of each of these modules, that function of weightmesh.ddp.hooks runs.
_HOOKS = {"torch": "install", "torch.distributed.fsdp": "refuse_sharding"}


class _Finder:
    def find_spec(self, name: str, *where: Any) -> Any:
        if name not in _HOOKS:
            return None
        others = (each for each in sys.meta_path if each is not self and hasattr(each, "find_spec"))
        spec: Any = next(filter(None, (each.find_spec(name, *where) for each in others)), None)
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def execute_and_hook(module: Any) -> None:
                execute(module)
                if module.__name__ == name:
                    getattr(importlib.import_module("weightmesh.ddp.hooks"), _HOOKS[name])()

            spec.loader.exec_module = execute_and_hook
        return spec


def _run_hidden_one() -> None:
    """The system or the user may have a sitecustomize, too."""
    sys.path[:] = [each for each in sys.path if each != os.path.dirname(__file__)]
    spec = importlib.machinery.PathFinder.find_spec(__name__)
    if spec is not None and spec.loader is not None:
        sys.modules[__name__] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(sys.modules[__name__])


if "WEIGHTMESH_DDP_FOLDER" in os.environ:
    sys.meta_path.insert(0, _Finder())  # type: ignore[arg-type,unused-ignore]
_run_hidden_one()
