"""The build backend (PEP 517) of the wheel weightmesh-daemon, which has the daemon's programs.

pyproject.toml names this module, and pip calls the hooks below. recipe.py does the work.
"""

import sys
from pathlib import Path

# Check this first, because importing recipe reads files from the repository's root.
if not (Path(__file__).resolve().parent / "../../daemon").is_dir():
    sys.exit(
        "The build needs the whole repository, and has only its folder deploy/wheel. pip before "
        "21.3 copies only that: run `pip install --upgrade pip` first"
    )

from recipe import DaemonWheel

_wheel = DaemonWheel()

build_sdist = _wheel.build_sdist
build_wheel = _wheel.build_wheel
get_requires_for_build_wheel = _wheel.get_requires_for_build_wheel
prepare_metadata_for_build_wheel = _wheel.prepare_metadata_for_build_wheel

# The programs have no sources that Python reads, so `pip install -e` installs the usual wheel.
build_editable = build_wheel
get_requires_for_build_editable = get_requires_for_build_wheel
prepare_metadata_for_build_editable = prepare_metadata_for_build_wheel
