#!/usr/bin/env bash
# Installs GCC 16 from conda-forge and CMake 4.4 from PyPI, on a Debian whose own releases of them are older. This GCC
# compiles against Debian's headers and libraries, so run deploy/install_packages.sh first.
#
# Usage: deploy/install_toolchain.sh [PREFIX]
#   PREFIX   gets the commands in bin, which must be on PATH before /usr/bin; by default /usr/local
#
# Exit status: 0 installed, 1 failed, 2 usage.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)

case "$#:${1:-}" in
  0:|1:[!-]*) ;;
  *) sed -n '2,8s/^# \{0,1\}//p' "$0" >&2; exit 2 ;;
esac
prefix=$(realpath --canonicalize-missing "${1:-/usr/local}")
folder=$prefix/lib/weightmesh-toolchain
compilers=(cc c++ gcc g++)
tools=(cmake cpack ctest)

for name in "${compilers[@]}" "${tools[@]}"; do
  if [ -e "$prefix/bin/$name" ] && [[ $(realpath "$prefix/bin/$name") != "$folder"/* ]]; then
    echo "install_toolchain.sh: $prefix/bin/$name exists already; give another PREFIX" >&2
    exit 1
  fi
done

/usr/bin/python3 -m venv "$folder"
fetcher=$(PYTHONPATH=$here/wheel "$folder/bin/python" -B -c 'import conda_forge; print(conda_forge.FETCHER)')
"$folder/bin/pip" install --quiet --no-cache-dir "$fetcher" 'cmake==4.4.*'
"$folder/bin/python" -B "$here/wheel/conda_forge.py" "$folder/gcc" "gxx_impl_linux-$(uname -m | sed s/x86_64/64/)=16"

for name in "${compilers[@]}"; do
  printf '#!/bin/bash\nexec %q --sysroot=/ "$@"\n' "$folder/gcc/bin/$(uname -m)-conda-linux-gnu-$name" >"$folder/bin/$name"
  chmod +x "$folder/bin/$name"
done
mkdir -p "$prefix/bin"
for name in "${compilers[@]}" "${tools[@]}"; do ln -sf "$folder/bin/$name" "$prefix/bin/$name"; done
echo "GCC 16 and CMake 4.4 are in $prefix/bin."
