#!/usr/bin/env bash
# Cross-builds for aarch64 against Debian's arm64 packages, which it only unpacks.
# build/arm/emulated then has programs that run under qemu-user.
#
# Usage: tests/arm/build.sh [JOBS]
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
build=$PWD/build/arm
root=$build/root
programs=(weightmeshd weightmeshctl letter_trainer)

# Downloads the arm64 libraries that the build needs, and unpacks them into $root as a sysroot.
unpack_packages() {
  local packages apt=(apt-get -qq -o APT::Architecture=arm64 -o APT::Architectures=arm64 -o APT::Sandbox::User="$(id -un)"
                      -o Dir::State="$build/apt" -o Dir::State::status=/dev/null -o Dir::Cache="$build/apt" -o Debug::NoLocking=1)
  mapfile -t packages < <(sed -n '/^\[build and run\]/,/^$/{/^lib\|^protobuf/p}' deploy/packages.txt)
  mkdir -p "$build"/apt/{lists,archives}/partial
  "${apt[@]}" update
  "${apt[@]}" install --download-only --no-install-recommends "${packages[@]}"
  printf '%s\0' "$build"/apt/archives/*.deb | xargs -0 -I FILE dpkg-deb -x FILE "$root"
  [ -e "$root/lib" ] || ln -s usr/lib "$root/lib"
  find "$root" -lname '/*' -printf "$root%l\0%p\0" | xargs -0 -n 2 ln -sfn
  # Protobuf's code generators run during the build, so they must be this machine's.
  ln -sf /usr/bin/{protoc,grpc_cpp_plugin} "$root/usr/bin"
  rm -r "$build/apt"
  touch "$root/unpacked"
}

[ -e "$root/unpacked" ] || unpack_packages
libraries=$root/usr/lib/aarch64-linux-gnu

# Debian's cross-compiler is too old, so this takes the one of the wheels.
python3 -m venv "$build/fetcher"
"$build/fetcher/bin/pip" install --quiet --require-hashes --requirement deploy/wheel/locks/tools.txt
gcc=$(PYTHONPATH=deploy/wheel "$build/fetcher/bin/python" -B -c 'import conda_forge; print(conda_forge.fetch("aarch64"))' | tail -n 1)
runtime=$(dirname "$("$gcc/bin/aarch64-conda-linux-gnu-g++" -print-file-name=libstdc++.so.6)")
flags="-idirafter $root/usr/include/aarch64-linux-gnu -B$libraries -Wl,-rpath-link,$libraries:$root/lib/aarch64-linux-gnu"
export PKG_CONFIG_SYSROOT_DIR=$root PKG_CONFIG_LIBDIR=$libraries/pkgconfig:$libraries/openblas-pthread/pkgconfig
cmake --preset release -B "$build" -DCMAKE_SYSTEM_NAME=Linux -DCMAKE_SYSTEM_PROCESSOR=aarch64 -DCMAKE_SYSROOT="$root" \
  -DCMAKE_C_COMPILER="$gcc/bin/aarch64-conda-linux-gnu-gcc" -DCMAKE_CXX_COMPILER="$gcc/bin/aarch64-conda-linux-gnu-g++" \
  -DCMAKE_{C,CXX}_FLAGS="$flags" -DCMAKE_FIND_ROOT_PATH_MODE_PROGRAM=NEVER \
  -DCMAKE_FIND_ROOT_PATH_MODE_{LIBRARY,INCLUDE,PACKAGE}=ONLY -DWEIGHTMESH_{BUILD_TESTS,CUDA,MOLD}=OFF >/dev/null
cmake --build "$build" --parallel "${1:-$(nproc)}" --target "${programs[@]}"

mkdir -p "$build/emulated"
for program in "${programs[@]}"; do
  # With qemu's larger pages, UCX crashes while it is loaded.
  [ "$program" = letter_trainer ] && page=65536 || page=4096
  printf '#!/bin/bash\nexec qemu-aarch64 -p %d -L %q -E LD_LIBRARY_PATH=%q %q "$@"\n' \
    "$page" "$root" "$runtime:$libraries/openblas-pthread" "$build/bin/$program" >"$build/emulated/$program"
  chmod +x "$build/emulated/$program"
done
