"""Tests the README's install commands and its script on a minimal Debian without a compiler.

Usage: readme_line.py [SUITE]... (bullseye and trixie by default)

An unprivileged user installs the last commit in a debootstrap *root*. The README's script must then
train on cuda:0 of the mock CUDA driver, the *double*. This test needs root, debootstrap, the
headers of CUDA 13, and 15 GB. After a failure the user's home stays beside the root, until the next
run.
"""

import os
import pathlib
import re
import shutil
import subprocess
import sys

from bare_roots import ENTER, ROOT, USER, bare_root

README = (ROOT / "README.md").read_text(encoding="utf-8")
INSTALL, SCRIPT = (
    re.search(rf"(?ms)^```{kind}\n(.*?)^```", README)[1] for kind in ("sh", "python")
)
RUN = re.search(r"(?m)^weightmesh run --local (\d+) .*", README)
INSTALL_SECONDS_MAX = 15 * 60
CERTIFICATES = "/etc/ssl/certs/ca-certificates.crt"
# While it is imported, dynamo of PyTorch 2.8 tries operators that the double lacks.
ON_GPU = f"""import torch, torch._dynamo, torch_on_double
{SCRIPT}
print("trained on", model[0].weight.device, "with PyTorch", torch.__version__)
"""


def run_as_user(root, folder, script, **options):
    enter = "unshare", "--mount", "sh", "-ec", ENTER, "sh", root, folder / "home", folder / "tmp"
    return subprocess.run([*enter, f"PIP_CERT={CERTIFICATES}", "bash", "-ec", script], **options)


def install(root, folder):
    """Runs the README's install commands. Returns their wall-clock and CPU seconds."""
    for file in ("/etc/hosts", "/etc/resolv.conf", CERTIFICATES):  # this machine's network
        shutil.copy(file, f"{root}{file}")
    assert not [name for name in ("cc", "c++", "cmake", "ld") if (root / "usr/bin" / name).exists()]
    (folder / "tmp").mkdir()
    subprocess.run(["git", "clone", "-q", "--no-local", ROOT, folder / "home/clone"], check=True)
    subprocess.run(["chown", "-R", f"{USER}:{USER}", folder], check=True)
    before = os.times()
    run_as_user(root, folder, f"cd clone\n{INSTALL}", check=True)
    _, _, user, system, clock = (now - then for now, then in zip(os.times(), before))
    return clock, user + system


def build_double(home):
    """Builds the mock driver with the compiler that pip has fetched, to suit the root's glibc."""
    prefixes = home / ".cache/weightmesh/conda-forge"
    (cmake,) = prefixes.glob("*/bin/cmake")  # nvcc's prefix has an older compiler
    (compiler,) = cmake.parent.glob("*-linux-gnu-g++")
    sources, double = ROOT / "tests/gpu_double", home / "double"
    double.mkdir()
    (cuda_12,) = (path.parent for path in prefixes.glob("*/targets/*/include/cuda.h"))
    cuda_13 = (
        pathlib.Path(shutil.which("nvcc") or "/usr/local/cuda/bin/nvcc").parents[1] / "include"
    )
    headers = cuda_13 if list(home.glob("venv/lib/*/site-packages/nvidia/cu13")) else cuda_12
    common = [compiler, "-std=c++23", "-O1", "-w", "-ffp-contract=off", "-shared", "-fPIC"]
    common += ["-pthread", "-static-libstdc++", "-Wl,--exclude-libs,ALL", f"-I{ROOT}"]
    listed = re.search(r"gpu_double SHARED([^)]*)", (sources / "CMakeLists.txt").read_text())[1]
    driver = [*re.sub(r"(\w+\.c)\b", r"-xc \1 -xnone", listed).split(), f"-I{cuda_13}", "-ldl"]
    driver += ["-Wl,--version-script=libcuda.map,-soname=libcuda.so.1"]
    subprocess.run([*common, *driver, "-o", double / "libcuda.so.1"], cwd=sources, check=True)
    runtime = [f"-I{headers}", "cuda_runtime.cc", double / "libcuda.so.1"]
    subprocess.run([*common, *runtime, "-o", double / "runtime.so"], cwd=sources, check=True)


def train(root, folder):
    home = folder / "home"
    (home / "train.py").write_text(ON_GPU, encoding="utf-8")
    shutil.copy(ROOT / "tests/python/torch_on_double.py", home)
    double = "LD_LIBRARY_PATH=/home/double LD_PRELOAD=/home/double/runtime.so"
    line = f"{double} WEIGHTMESH_GPU_DOUBLE_REPORT=/dev/null timeout 900 {RUN[0]}"
    ended = run_as_user(root, folder, line, capture_output=True, text=True)
    print(ended.stderr, ended.stdout, flush=True)
    assert ended.returncode == 0
    assert ended.stdout.count("trained on cuda:0") == int(RUN[1])
    (accuracy,) = set(re.findall(r"accuracy ([\d.]+)%", ended.stdout))
    assert float(accuracy) > 95
    assert not re.search("in host memory|alone|no consensus", ended.stderr)


def main(suites):
    slowest = 0
    for suite in suites:
        root = bare_root(suite)
        folder = root.with_suffix(".user")
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        clock, processors = install(root, folder)
        print(f"{suite}: the lines take {clock:.0f} s, and {processors:.0f} s of CPU time")
        build_double(folder / "home")
        for needless in ("clone", ".cache"):
            shutil.rmtree(folder / "home" / needless)
        train(root, folder)
        shutil.rmtree(folder)
        slowest = max(slowest, clock)
    if slowest > INSTALL_SECONDS_MAX:
        sys.exit(f"FAILED: the lines may take {INSTALL_SECONDS_MAX} s")


if __name__ == "__main__":
    main(sys.argv[1:] or ("bullseye", "trixie"))
