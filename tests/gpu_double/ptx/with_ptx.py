"""Runs test programs on a mock driver whose kernels are nvcc's PTX, translated into C++."""

# The mock CUDA driver normally runs the kernels from their C++ source. This script tests what nvcc
# makes of them instead, still without a GPU. It builds a temporary libcuda.so.1, and puts it first
# on the library path of each program.

from __future__ import annotations

import argparse
import os
import subprocess
import tempfile
from pathlib import Path

from ptx_translator import translate

MOCK = Path(__file__).resolve().parents[1]
ROOT = MOCK.parents[1]


def build_driver(options: argparse.Namespace, folder: Path) -> None:
    """Compiles the kernels to PTX, translates that, and links it with the mock's other objects."""
    ptx, source = folder / "kernels.ptx", folder / "kernels.cc"
    flags = ["-std=c++17", "-ptx", f"-arch=compute_{options.architecture}", f"-I{ROOT}"]
    subprocess.check_call(
        [*options.nvcc.split(","), *flags, "-o", ptx, ROOT / "cuda/kernels/kernels.cu"]
    )
    source.write_text(translate(ptx.read_text()))
    flags = ["-std=c++23", "-Og", "-w", "-fwrapv", "-fno-strict-aliasing", "-ffp-contract=off"]
    flags += ["-shared", "-fPIC", f"-Wl,--version-script={MOCK}/libcuda.map,-soname,libcuda.so.1"]
    flags += [f"-I{ROOT}", f"-I{options.include}", "-o", f"{folder}/libcuda.so.1"]
    objects = [name for name in options.objects.split(",") if Path(name).stem != "kernels.cc"]
    subprocess.check_call([options.compiler, *flags, source, *objects])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nvcc", required=True, help="with its options, separated by commas")
    parser.add_argument("--architecture", required=True, help="such as 80")
    parser.add_argument("--compiler", required=True, help="for C++")
    parser.add_argument("--include", required=True, help="the folder of cuda.h")
    parser.add_argument("--objects", required=True, help="of the mock driver, separated by commas")
    parser.add_argument("programs", nargs="+")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        build_driver(options, Path(folder))
        libraries = ":".join(filter(None, [folder, os.environ.get("LD_LIBRARY_PATH")]))
        environment = dict(os.environ, LD_LIBRARY_PATH=libraries, WEIGHTMESH_GPU_DOUBLE_STRICT="1")
        for program in options.programs:
            subprocess.check_call([program], env=environment)


if __name__ == "__main__":
    main()
