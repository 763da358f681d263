"""The build backend (PEP 517 and 660) of the wheel weightmesh. The recipe is in deploy/wheel."""

import importlib
import sys
from pathlib import Path

_RECIPE = (Path(__file__).resolve().parent / "../../deploy/wheel").resolve()
if not _RECIPE.is_dir():
    sys.exit(
        "The build needs the whole repository, and has only its folder client/python. pip before "
        "21.3 copies only that: run `pip install --upgrade pip` first"
    )
sys.path.insert(0, str(_RECIPE))
_recipe = importlib.import_module("recipe")
_wheel, _editable = _recipe.PackageWheel(), _recipe.EditableWheel()

build_sdist = _wheel.build_sdist
build_wheel = _wheel.build_wheel
get_requires_for_build_wheel = _wheel.get_requires_for_build_wheel
prepare_metadata_for_build_wheel = _wheel.prepare_metadata_for_build_wheel

build_editable = _editable.build_wheel
get_requires_for_build_editable = _editable.get_requires_for_build_wheel
prepare_metadata_for_build_editable = _editable.prepare_metadata_for_build_wheel
