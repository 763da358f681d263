"""Finds the samples of stored data, and copies them so that no test can change the originals.

Importing this module also puts tests/python and the scripts that wrote the samples on the path.
"""

import json
import pathlib
import shutil
import sys

HERE = pathlib.Path(__file__).resolve().parent
SAMPLES = HERE / "samples"
SCRIPTS = HERE / "scripts"
sys.path[:0] = str(HERE.parent / "python"), str(SCRIPTS)


def copy_sample(name, folder):
    """Copies a file or a folder such as "900f943/tls" into `folder`, and returns the copy's path.

    Git does not keep file modes, so secrets get the mode here that their writer gave them.
    """
    source = SAMPLES / name
    copy = folder / source.name
    (shutil.copytree if source.is_dir() else shutil.copyfile)(source, copy)
    for path in (copy, *copy.rglob("*")):
        if path.name in ("private_key.pem", "job.token"):
            path.chmod(0o600)
    return copy


def read_json(path):
    return json.loads(path.read_text())
