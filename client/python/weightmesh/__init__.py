"""weightmesh: trains one model on many machines by averaging weights instead of gradients.

Each machine runs the daemon weightmeshd and trains its own copy of the model. Three lines take a
training script into the mesh:

    import weightmesh
    mesh = weightmesh.Mesh(model, run_id="gpt-7", replicas_min=4)
    ...
        optimizer.step()
        mesh.step()

If a machine dies, the others train on, and it may come back. `help(weightmesh.Mesh)` has all
options. The logger "weightmesh" tells when the mesh is lost or found. Every replica takes itself
for rank 0, so a script asks `weightmesh.is_writer(folder)` before it writes files of its own.

`weightmesh run` starts a script with its daemon. A notebook calls `weightmesh.launch(line)` instead.
"""
import importlib
import logging
from typing import TYPE_CHECKING

from ._base import once

if TYPE_CHECKING:
    from ._mesh.mesh import Mesh, Round
    from ._mesh.writer import is_writer
    from .launcher.notebook import Job, launch

__all__ = ["Job", "Mesh", "Round", "is_writer", "launch", "version"]

# Each is imported at its first use, because the launcher needs no Mesh, and a trainer no launcher.
_MODULES = {
    "Mesh": "._mesh.mesh",
    "Round": "._mesh.mesh",
    "is_writer": "._mesh.writer",
    "Job": ".launcher.notebook",
    "launch": ".launcher.notebook",
}

logging.getLogger("weightmesh").addFilter(once.is_news)


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module 'weightmesh' has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULES[name], __name__), name)


def __dir__() -> list[str]:
    return [*globals(), *_MODULES]


def version() -> str:
    """The release of the library."""
    from ._native import library

    return library.library().weightmesh_version().decode()
