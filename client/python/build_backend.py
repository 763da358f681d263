"""The build backend (PEP 517 and 660) of the Python package weightmesh.

pyproject.toml names this module, and pip calls the hooks below. The code behind them is
deploy/wheel/recipe.py, which lies outside this folder. So this module finds the recipe, and exports
its methods under the names that pip expects.
"""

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
_wheel = _recipe.PackageWheel()
_editable = _recipe.EditableWheel()  # for `pip install -e`

build_sdist = _wheel.build_sdist
build_wheel = _wheel.build_wheel
get_requires_for_build_wheel = _wheel.get_requires_for_build_wheel
prepare_metadata_for_build_wheel = _wheel.prepare_metadata_for_build_wheel

build_editable = _editable.build_wheel
get_requires_for_build_editable = _editable.get_requires_for_build_wheel
prepare_metadata_for_build_editable = _editable.prepare_metadata_for_build_wheel
