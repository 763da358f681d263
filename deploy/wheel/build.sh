#!/usr/bin/env bash
# Builds the Python wheels into build/wheels, on Debian 12. README.md says where each one runs.
#
# Usage: build.sh [WHEEL]...
#   WHEEL          x86_64 or aarch64: weightmesh for that processor. daemon: weightmesh-daemon for this machine's
#                  processor. By default all three
#   --from BUILD   instead: pack both wheels from a finished build into BUILD/wheels, for tests on this machine
#
# Needs `deploy/install_packages.sh "build and run" wheels`, PyPI for the compiler Zig, and micromamba, which fetches
# UCX and nvcc from conda-forge.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)

die() { printf 'build.sh: %s\n' "$2" >&2; exit "$1"; }

from=
case "${1-}" in
  -h|--help) sed -n '2,/^set /{/^#/!q;s/^# \{0,1\}//p}' "$0"; exit 0 ;;
  --from)
    [ $# = 2 ] || die 2 "--from needs the folder of a build, and nothing else; see --help"
    [ -x "$2/bin/weightmeshd" ] || die 2 "$2 has no bin/weightmeshd: build first"
    from=$(realpath "$2") ;;
  *)
    [ $# -gt 0 ] || set -- x86_64 aarch64 daemon
    for wheel; do
      [[ $wheel =~ ^(x86_64|aarch64|daemon)$ ]] || die 2 "there is no wheel '$wheel'; see --help"
    done
    command -v micromamba >/dev/null ||
      die 1 "install micromamba (https://mamba.readthedocs.io), which fetches UCX and nvcc from conda-forge" ;;
esac

cd "$here/../.."
work=$PWD/build/python
wheels=${from:-$PWD/build}/wheels
python3 -m venv "$work/tools"
. "$work/tools/bin/activate"
mkdir -p "$wheels"

make_wheel() { pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir "$wheels" "$@"; }

fetch_nvcc() {
  ! cmp -s "$here/cuda_packages.txt" "$work/cuda/packages.txt" || return 0
  rm -rf "$work/cuda" "$work"/py3-none-manylinux*
  micromamba create --quiet --yes --override-channels --channel conda-forge --prefix "$work/cuda" \
    --file "$here/cuda_packages.txt" || die 1 "could not fetch nvcc from conda-forge"
  cp "$here/cuda_packages.txt" "$work/cuda/packages.txt"
}

build_client() {
  local processor=$1 platform=manylinux_2_28_$1 zig told
  local build=$work/py3-none-$platform
  pip install --quiet --disable-pip-version-check auditwheel==6.8.2 ziglang==0.17.1
  zig=$(python -c 'import ziglang; print(ziglang.__path__[0])')/zig
  # The rest of /usr/include belongs to this machine's libc, not to that of the wheel.
  install -D -p -m 644 /usr/include/xxhash.h "$work/include/xxhash.h"
  fetch_nvcc
  rm -f "$wheels"/weightmesh-*"$processor.whl"
  _PYTHON_HOST_PLATFORM=$platform \
    CMAKE_ARGS="-DCMAKE_TOOLCHAIN_FILE=$here/zig.cmake -DWEIGHTMESH_ZIG=$zig -DCMAKE_SYSTEM_PROCESSOR=$processor
      -DWEIGHTMESH_XXHASH_INCLUDE=$work/include -DWEIGHTMESH_CUDA=ON -DWEIGHTMESH_NVCC=$work/cuda/bin/nvcc
      -DWEIGHTMESH_CUDA_INCLUDE=$(echo "$work"/cuda/targets/*/include) ${CMAKE_ARGS-}" \
    make_wheel client/python
  told=$(auditwheel show "$wheels"/weightmesh-*"$platform.whl" | tr '\n' ' ')
  [[ $told =~ tag:\ \"manylinux_2_([0-9]+)_$processor\" && ${BASH_REMATCH[1]} -le 28 ]] ||
    die 1 "the wheel does not run wherever $platform promises: $told"
  told=$("$work/cuda/bin/cuobjdump" --list-elf "$build/cuda/kernels.fatbin")
  [[ $told == *sm_70* ]] || die 1 "the wheel has no kernels for the V100 (sm_70): $told"
}

build_daemon() {
  rm -f "$wheels"/weightmesh_daemon-*.whl
  make_wheel "$@" deploy/wheel
}

if [ -n "$from" ]; then
  rm -f "$wheels"/weightmesh-*"$(uname -m).whl"
  SKBUILD_CMAKE_SOURCE_DIR=$here/prebuilt SKBUILD_BUILD_DIR=$work/prebuilt CMAKE_ARGS="-DWEIGHTMESH_BUILD=$from" \
    make_wheel client/python
  build_daemon --config-settings "build=$from"
else
  for wheel; do
    if [ "$wheel" = daemon ]; then build_daemon --config-settings portable=yes; else build_client "$wheel"; fi
  done
fi
ls -l "$wheels"
