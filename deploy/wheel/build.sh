#!/usr/bin/env bash
# Builds wheels for every Linux with glibc 2.28 into build/wheels, and checks them with auditwheel.
#
# Usage: build.sh [WHEEL]...
#   WHEEL          package or daemon: that wheel for this machine's processor. x86_64 or aarch64: the package for that
#                  processor. By default package, daemon and aarch64
#
# Needs Python 3.10 with venv, PyPI and conda-forge; the folder locks has the hashes of all downloads.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
own=$(uname -m)

die() { printf 'build.sh: %s\n' "$2" >&2; exit "$1"; }

if [ $# = 0 ]; then
  set -- package daemon
  [ "$own" = aarch64 ] || set -- "$@" aarch64
fi
for wheel; do
  case "$wheel" in
    -h|--help) sed -n '2,/^set /{/^#/!q;s/^# \{0,1\}//p}' "$0"; exit 0 ;;
    package|daemon|x86_64|aarch64) ;;
    *) die 2 "there is no wheel '$wheel'; see --help" ;;
  esac
done

cd "$here/../.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work/tools"
export PATH=$work/tools/bin:$PATH PIP_DISABLE_PIP_VERSION_CHECK=1
pip install --quiet --no-compile --only-binary :all: --require-hashes --requirement "$here/locks/tools.txt"
mkdir -p build/wheels

# build NAME FOLDER PROCESSOR
build() {
  local platform=manylinux_2_28_$3
  rm -rf build/wheels/"$1"-*"$3.whl" "$work/repaired"
  # In an isolated build pip would download the fetcher again, without a hash.
  WEIGHTMESH_TOOLCHAIN=conda-forge pip wheel --quiet --no-deps --no-build-isolation \
    --config-settings "processor=$3" --wheel-dir "$work" "$2"
  if [ "$3" = "$own" ]; then
    # Only `repair` can leave out the libraries of the GPU's driver. It must find nothing to add.
    auditwheel repair --plat "$platform" --only-plat --exclude libcuda.so.1 --exclude libnvidia-ml.so.1 \
      --zip-compression-level 0 --wheel-dir "$work/repaired" "$work/$1"-*.whl 2>"$work/audit" ||
      die 1 "$1 does not run wherever $platform promises: $(cat "$work/audit")"
    ! python -m zipfile --list "$work/repaired/$1"-*.whl | grep '\.libs/[^ ]' || die 1 "$1 lacks these libraries"
  else
    # `repair --plat` knows only this machine's processor.
    told=$(auditwheel show "$work/$1"-*.whl | tr '\n' ' ')
    [[ $told =~ tag:\ +\"manylinux_2_([0-9]+)_$3\" && ${BASH_REMATCH[1]} -le 28 ]] ||
      die 1 "$1 does not run wherever $platform promises: $told"
  fi
  mv "$work/$1"-*.whl build/wheels
}

for wheel; do
  case "$wheel" in
    daemon) build weightmesh_daemon ./deploy/wheel "$own" ;;
    package) build weightmesh ./client/python "$own" ;;
    *) build weightmesh ./client/python "$wheel" ;;
  esac
done
ls -l build/wheels
