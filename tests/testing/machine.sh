#!/usr/bin/env bash
# Finds out what this machine allows a test, by trying it. machine.h and machine.py call this.
#
# Usage: tests/testing/machine.sh NEED...
# Exit status: 0 all needs are met; 77 one is not, and a line says why; 2 there is no such need.
set -u
PATH=$PATH:/usr/sbin:/sbin

# try WHAT COMMAND...
try() {
  local told
  told=$("${@:2}" 2>&1) && return
  echo "this machine does not allow $1${told:+ (${told##*$'\n'})}"
  exit 77
}

for need in "$@"; do
  case "$need" in
    other-users)
      try "acting as another user" setpriv --reuid=4711 --regid=4711 --clear-groups true ;;
    mounts)
      try "mount namespaces" unshare --mount --ipc mount -t tmpfs none /tmp ;;
    networks)
      # With a /run of its own, nothing stays behind.
      try "network namespaces" unshare --mount --net sh -ec '
        mount -t tmpfs none /run
        ip netns add tried
        ip link add bridge type bridge
        ip link add near type veth peer name far netns tried
        ip netns exec tried tc qdisc add dev far root tbf rate 1mbit burst 32kb latency 50ms' ;;
    iptables)
      try "iptables in a network namespace" unshare --net \
        iptables -A INPUT -m statistic --mode random --probability 0.5 -j DROP ;;
    own-name)
      try "looking up its own name" getent ahostsv4 "$(uname -n)" ;;
    ipv6)
      try "IPv6 on loopback" grep -q '^0\{31\}1 ' /proc/net/if_inet6 ;;
    unlimited-stack)
      try "a stack without a limit" ulimit -s unlimited ;;
    program:*)
      command -v "${need#*:}" >/dev/null || { echo "there is no program ${need#*:}"; exit 77; } ;;
    *)
      echo "machine.sh: there is no need '$need'" >&2
      exit 2 ;;
  esac
done
