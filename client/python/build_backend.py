"""The build backend of the package. pip insists on this folder, and the code is in deploy/wheel."""

import importlib
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "deploy/wheel"))


def __getattr__(hook: str) -> object:
    return getattr(importlib.import_module("wheel_backend"), hook)
