#!/usr/bin/env bash
# Compiles train.cc into ./train, with the libtorch that comes with Python's PyTorch.
#
# PYTHON names that Python [python3], CXX the compiler [c++], and WEIGHTMESH_BUILD a build of weightmesh [build/release].
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
library=$(realpath -m "${WEIGHTMESH_BUILD:-$here/../../../build/release}/lib")
[ -e "$library/libweightmesh.so" ] ||
  { echo "build.sh: $library has no libweightmesh.so: build weightmesh, or set WEIGHTMESH_BUILD" >&2; exit 1; }

found=$("${PYTHON:-python3}" -c 'import torch; print(int(torch.compiled_with_cxx11_abi()), torch.__path__[0])') ||
  { echo "build.sh: this needs PyTorch: run \`pip install torch\`, or set PYTHON" >&2; exit 1; }
read -r abi torch <<<"$found"

${CXX:-c++} -std=c++20 -D_GLIBCXX_USE_CXX11_ABI="$abi" "$here/train.cc" -o train \
  -I "$here/../../include" -L "$library" -Wl,-rpath,"$library" -lweightmesh \
  -isystem "$torch/include" -isystem "$torch/include/torch/csrc/api/include" \
  -L "$torch/lib" -Wl,-rpath,"$torch/lib" -ltorch_cpu -lc10
