#!/usr/bin/env bash
# Checks that no two files of the client library define the same local name.
# The build compiles them in batches, whose bounds depend on whether it has CUDA. So such a clash
# may break only somebody else's build.
#
# Usage: one_unit.sh SOURCES BUILD COMPILER [OPTION]...
set -euo pipefail
cat "$2"/client/CMakeFiles/weightmesh_client_objects.dir/Unity/unity_*_cxx.cxx |
  "${@:3}" -std=c++23 -fsyntax-only -w -I"$1" -I"$1/client/include" -x c++ -
