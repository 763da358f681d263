#!/usr/bin/env bash
# Downloads what the virtual machines need into a cache, unless it is there, and prints that folder.
# It installs nothing: Debian's kernel and a static busybox are only unpacked, to debian/, and the UCX of the
# image for GPUs goes to ucx/. That one comes from conda-forge, by micromamba.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/weightmesh/rdma
mkdir -p "$cache"
cd "$cache"
exec 9>lock
flock 9

if [ ! -d debian ]; then
  rm -rf unpacked ./*.deb
  download() {
    apt-get -qq download busybox-static \
      "$(apt-cache depends linux-image-amd64 | sed -n 's/^ *Depends: \(linux-image-.*\)/\1/p')"
  }
  # The download fails if apt's lists are missing or old.
  { download || { apt-get -qq update && download; }; } >&2
  for package in ./*.deb; do dpkg-deb -x "$package" unpacked; done
  unpacked/bin/busybox depmod -b unpacked "$(ls unpacked/lib/modules)"
  rm ./*.deb
  mv unpacked debian
fi

packages=$root/deploy/docker/gpu_packages.txt
if ! cmp -s "$packages" ucx/packages.txt; then
  command -v micromamba >/dev/null ||
    { echo "download.sh: install micromamba, which fetches the newer UCX from conda-forge" >&2; exit 1; }
  rm -rf ucx
  micromamba create --yes --quiet --prefix "$cache/ucx" --channel conda-forge --file "$packages" >&2
  cp "$packages" ucx/packages.txt
fi
echo "$cache"
