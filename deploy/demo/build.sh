#!/usr/bin/env bash
# Builds targets of the release, and shows one line of progress.
#
# Usage: deploy/demo/build.sh TARGET...
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

build=build/release
log=$build/demo_build.log
mkdir -p "$build"
echo "Building a release in $build (log: $log)" >&2
build_all() {
  # A tree that the tests configured stays as it is; else leave out what needs GoogleTest.
  [ -f "$build/build.ninja" ] ||
    cmake --preset release -DWEIGHTMESH_BUILD_TESTS=OFF -DWEIGHTMESH_CUDA_ARCHITECTURES=native
  cmake --build "$build" --parallel "$(nproc)" --target "$@"
}
# One step a line into the log; on a terminal the last one is shown in place.
export NINJA_STATUS='[%f/%t] '
show_progress() {
  local line
  while IFS= read -r line; do
    printf '%s\n' "$line" >>"$log"
    if [ -t 2 ] && [[ "$line" == \[* ]]; then printf '\r\033[K%.79s' "$line" >&2; fi
  done
  if [ -t 2 ]; then printf '\r\033[K' >&2; fi
}
: >"$log"
if ! build_all "$@" 2>&1 | show_progress; then
  tail -n 40 "$log" >&2
  echo "The build failed; the whole log is $log" >&2
  exit 1
fi
