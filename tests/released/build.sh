#!/usr/bin/env bash
# Builds the daemon and the library of an earlier revision, and this folder's trainers with its headers.
#
# Usage: build.sh REVISION FOLDER
# FOLDER then holds that revision's sources, with its build in build/release, and the trainers in
# build/. A second call compiles only the trainers. CMAKE_BUILD_PARALLEL_LEVEL sets the jobs (default: 1).
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
revision=$(git -C "$here" rev-parse --verify "$1^{commit}")
mkdir -p "$2"
cd "$2"

if [ "$(cat built 2>/dev/null)" != "$revision" ]; then
  rm -f built
  git -C "$here/../.." archive "$revision" | tar -x
  # No optimization: the test needs no speed, and the compiler is faster without it.
  cmake --preset release -DWEIGHTMESH_BUILD_TESTS=OFF -DWEIGHTMESH_WERROR=OFF \
    -DCMAKE_C_FLAGS_RELEASE=-DNDEBUG -DCMAKE_CXX_FLAGS_RELEASE=-DNDEBUG
  cmake --build build/release --target weightmeshd weightmesh --parallel "${CMAKE_BUILD_PARALLEL_LEVEL:-1}"
  echo "$revision" >built
fi

# The trainers get no path to the library, so LD_LIBRARY_PATH chooses it.
options=(-Wall -Wextra -Iclient/include -Lbuild/release/lib -lweightmesh)
cc -std=c11 "$here/trainer.c" -o build/c_trainer "${options[@]}"
c++ -std=c++17 "$here/trainer.cc" -o build/cpp_trainer "${options[@]}"
