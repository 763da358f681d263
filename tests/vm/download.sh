#!/usr/bin/env bash
# Unpacks Debian's packages into a cache, unless they are there, and prints that folder. It installs nothing.
#
# Usage: download.sh                   the kernel, and a static busybox
#        download.sh NAME PACKAGE...   these packages, into a folder of that name
set -euo pipefail
cache=${XDG_CACHE_HOME:-$HOME/.cache}/weightmesh/vm
name=${1:-kernel}
packages=("${@:2}")
mkdir -p "$cache"
cd "$cache"
exec 9>lock
flock 9

download() {
  [ "$name" != kernel ] ||
    packages=(busybox-static "$(apt-cache depends linux-image-amd64 | sed -n 's/^ *Depends: \(linux-image-.*\)/\1/p')")
  apt-get -qq download "${packages[@]}"
}

if [ ! -d "$name" ]; then
  rm -rf unpacked ./*.deb
  # The download fails if apt's lists are missing or old.
  { download || { apt-get -qq update && download; }; } >&2
  for package in ./*.deb; do dpkg-deb -x "$package" unpacked; done
  [ "$name" != kernel ] || unpacked/bin/busybox depmod -b unpacked "$(ls unpacked/lib/modules)"
  rm ./*.deb
  mv unpacked "$name"
fi
echo "$cache/$name"
