"""Runs ruff, mypy and clang-tidy on every source file that unlinted.txt does not name.

Run it by `tests/run.sh --step lint`, which installs the tools.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import sysconfig
from collections import defaultdict
from pathlib import Path

import clang_tidy

GATE = Path("tests/gate")
BUILD = Path("build/lint")
PACKAGE = Path("client/python/weightmesh")
FOLDERS = ("client", "cuda", "daemon", "deploy", "proto", "tests")
NEED_CUDA = (Path("client/src/gpu"), Path("tests/gpu_double"), Path("tests/gpu_double/nccl"))
NEEDS_TORCH = Path("client/examples/libtorch")
PARTLY_TYPED_LIBRARIES = ("lightning", "torch", "transformers")


def read_unlinted() -> set[Path]:
    """Returns the older files that are exempt. Each line has a folder, and then names in it."""
    files: set[Path] = set()
    for line in (GATE / "unlinted.txt").read_text().splitlines():
        if line and not line.startswith("#"):
            folder, *names = line.split()
            files.update(Path(folder, name) for name in names)
    return files


def run_module(*arguments: str | Path) -> bool:
    environment = dict(os.environ, MYPYPATH=str(PACKAGE.parent))
    return subprocess.call([sys.executable, "-m", *arguments], env=environment) == 0


def check_types(files: list[Path], unlinted: set[Path]) -> bool:
    """Strict mypy. The files may call older modules, whose own errors are not reported."""
    untyped = sorted(
        ".".join(file.relative_to(PACKAGE.parent).with_suffix("").parts)
        if PACKAGE in file.parents
        else file.stem
        for file in unlinted
        if file.suffix == ".py"
    )
    options = ["--strict", "--follow-imports=silent", f"--cache-dir={BUILD}/mypy"]
    options += [f"--untyped-calls-exclude={name}" for name in (*untyped, *PARTLY_TYPED_LIBRARIES)]
    passed = True
    # Scripts in different folders may have the same name, which one run of mypy refuses.
    groups = defaultdict(list)
    for file in files:
        groups[PACKAGE if PACKAGE in file.parents else file.parent].append(file)
    for group in groups.values():
        passed &= run_module("mypy", *options, *group)
    return passed


def is_test(file: Path) -> bool:
    """Tests are exempt from mypy. The scripts in tests/gate are not tests."""
    return file.parts[0] == "tests" and (file.parent != GATE or file.stem.endswith("_test"))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=1, help="runs of clang-tidy at a time")
    jobs = parser.parse_args().jobs
    os.chdir(Path(__file__).resolve().parents[2])
    unlinted = read_unlinted()
    files = sorted({file for folder in FOLDERS for file in Path(folder).rglob("*")} - unlinted)
    python = [file for file in files if file.suffix == ".py"]
    compiled = [file for file in files if file.suffix in clang_tidy.LANGUAGES]
    if not shutil.which("nvcc") and not Path("/usr/local/cuda").exists():
        print("Without the CUDA Toolkit, clang-tidy leaves out the code that needs cuda.h")
        compiled = [file for file in compiled if file.parent not in NEED_CUDA]
    print(f"Files to check: {len(python)} in Python, {len(compiled)} in C or C++", flush=True)
    passed = run_module("ruff", "check", "--no-cache", "--config", GATE / "ruff.toml", *python)
    passed &= check_types([file for file in python if not is_test(file)], unlinted)
    with_torch = [file for file in compiled if file.parent == NEEDS_TORCH]
    passed &= clang_tidy.check([file for file in compiled if file not in with_torch], BUILD, jobs)
    # PyTorch brings its own version of fmt, which the other files must not see.
    torch = Path(sysconfig.get_path("platlib"), "torch/include")
    os.environ["CPLUS_INCLUDE_PATH"] = f"{torch}:{torch}/torch/csrc/api/include"
    passed &= clang_tidy.check(with_torch, BUILD, jobs)
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
