#!/usr/bin/env bash
# Builds wheels for every Linux with glibc 2.28 into build/wheels, and checks them with auditwheel.
#
# Usage: build.sh [WHEEL]...
#   WHEEL   package or daemon; by default both. They are for this machine's processor
#
# Needs Python 3.10 with venv, PyPI and conda-forge.
set -euo pipefail

die() { printf 'build.sh: %s\n' "$2" >&2; exit "$1"; }

[ $# -gt 0 ] || set -- package daemon
for wheel; do
  case "$wheel" in
    -h|--help) sed -n '2,/^set /{/^#/!q;s/^# \{0,1\}//p}' "$0"; exit 0 ;;
    package|daemon|"$(uname -m)") ;;
    x86_64|aarch64) die 2 "build the wheels for $wheel on a machine with that processor" ;;
    *) die 2 "there is no wheel '$wheel'; see --help" ;;
  esac
done

cd "$(dirname "${BASH_SOURCE[0]}")/../.."
platform=manylinux_2_28_$(uname -m)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work/tools"
export PATH=$work/tools/bin:$PATH PIP_DISABLE_PIP_VERSION_CHECK=1
pip install --quiet --no-compile auditwheel==6.8.2 patchelf
mkdir -p build/wheels

# build NAME FOLDER
build() {
  rm -f build/wheels/"$1"-*"$(uname -m).whl"
  WEIGHTMESH_TOOLCHAIN=conda-forge pip wheel --quiet --no-deps --wheel-dir "$work" "$2"
  # Only `repair` can leave out the libraries of the GPU's driver. It must find nothing to add.
  auditwheel repair --plat "$platform" --only-plat --exclude libcuda.so.1 --exclude libnvidia-ml.so.1 \
    --zip-compression-level 0 --wheel-dir "$work/repaired" "$work/$1"-*.whl 2>"$work/audit" ||
    die 1 "$1 does not run wherever $platform promises: $(cat "$work/audit")"
  ! python -m zipfile --list "$work/repaired/$1"-*.whl | grep '\.libs/[^ ]' || die 1 "$1 lacks these libraries"
  mv "$work/$1"-*.whl build/wheels
}

for wheel; do
  if [ "$wheel" = daemon ]; then build weightmesh_daemon ./deploy/wheel; else build weightmesh ./client/python; fi
done
ls -l build/wheels
