#!/usr/bin/env bash
# Runs the README's demo and tests on a bare Debian 13, and then the tests of what differs there. Needs root and
# debootstrap.
#
# Usage: tests/package/debian_13.sh [--jobs N]
#
# The root and its build stay in ~/.cache/weightmesh/debian-13 (or under $XDG_CACHE_HOME), so a second run is fast.
# It sees the sources read-only. DEBIAN_MIRROR names another mirror than debootstrap's.
set -euo pipefail
sources=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
root=${XDG_CACHE_HOME:-$HOME/.cache}/weightmesh/debian-13

jobs=$(nproc)
if [ "${1:-}" = --jobs ]; then jobs=$2; fi
[ "$(id -u)" -eq 0 ] || { echo "debian_13.sh: needs root, for debootstrap and chroot" >&2; exit 1; }

if [ ! -e "$root/complete" ]; then
  rm -rf --one-file-system "$root"
  mkdir -p "$root"
  debootstrap --variant=minbase trixie "$root" ${DEBIAN_MIRROR:+"$DEBIAN_MIRROR"} >/dev/null
  touch "$root/complete"
fi
cp /etc/resolv.conf /etc/hosts "$root/etc"
mkdir -p "$root/src" "$root/build" "$sources/build"

# inside COMMAND...: runs it in the root. The mounts are its own, and end with it.
inside() {
  # shellcheck disable=SC2016 # the inner shell expands these
  unshare --mount bash -ec '
    mount --bind -o ro "$1" "$0/src"
    mount --bind "$0/build" "$0/src/build"
    mount -t proc proc "$0/proc"
    mount --rbind /dev "$0/dev"
    mount --rbind /sys "$0/sys"
    exec chroot "$0" env -i --chdir=/src PATH=/usr/local/bin:/usr/sbin:/usr/bin HOME=/root "${@:2}"' "$root" "$sources" "$@"
}

inside deploy/install_packages.sh toolchain
cp {,"$root"}/etc/ssl/certs/ca-certificates.crt  # this machine's network
inside env {PIP_CERT,SSL_CERT_FILE}=/etc/ssl/certs/ca-certificates.crt deploy/install_toolchain.sh
inside deploy/demo/run.sh
inside tests/run.sh --jobs "$jobs"
inside cmake --build --preset release --parallel "$jobs" -- -k 0
# Debian 13 has another UCX, httplib, Abseil and OpenSSL.
inside ctest --test-dir build/release --output-on-failure --no-tests=error \
  -R '^(config_.*|control_(stream_)?tls.*|examples_.*|transport_ucx.*|web_.*|process_(http|letter|small_mesh|tls))_test$'
