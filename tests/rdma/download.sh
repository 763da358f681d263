#!/usr/bin/env bash
# Downloads the UCX of the image for GPUs into ucx/ in a cache, unless it is there, and prints the cache's folder.
# It comes from conda-forge, by micromamba.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/weightmesh/rdma
mkdir -p "$cache"
cd "$cache"
exec 9>lock
flock 9

packages=$root/deploy/docker/gpu_packages.txt
if ! cmp -s "$packages" ucx/packages.txt; then
  command -v micromamba >/dev/null ||
    { echo "download.sh: install micromamba, which fetches the newer UCX from conda-forge" >&2; exit 1; }
  rm -rf ucx
  micromamba create --yes --quiet --prefix "$cache/ucx" --channel conda-forge --file "$packages" >&2
  cp "$packages" ucx/packages.txt
fi
echo "$cache"
