#!/usr/bin/env bash
# Finds out what this machine allows a test, by trying it. machine.h and machine.py call this.
#
# Usage: tests/testing/machine.sh NEED... [-- COMMAND...]
# Exit status: 77 a need is not met, and a line says why; 2 there is no such need; else that of the command, or 0.
set -u
PATH=$PATH:/usr/sbin:/sbin

# try WHAT COMMAND...: runs the command. If it fails, prints the reason and exits with 77.
try() {
  local told
  told=$("${@:2}" 2>&1) && return
  echo "this machine does not allow $1${told:+ (${told##*$'\n'})}"
  exit 77
}

while [ $# -gt 0 ]; do
  need=$1
  shift
  case "$need" in
    --) exec "$@" ;;
    other-users)
      try "acting as another user" setpriv --reuid=4711 --regid=4711 --clear-groups true ;;
    mounts)
      try "mount namespaces" unshare --mount --ipc mount -t tmpfs none /tmp ;;
    networks)
      # A private /run ensures that the trial's namespace leaves nothing behind.
      try "network namespaces" unshare --mount --net sh -ec '
        mount -t tmpfs none /run
        ip netns add tried
        ip link add bridge type bridge
        ip link add near type veth peer name far netns tried
        ip netns exec tried tc qdisc add dev far root tbf rate 1mbit burst 32kb latency 50ms' ;;
    iptables)
      try "iptables in a network namespace" unshare --net \
        iptables -A INPUT -m statistic --mode random --probability 0.5 -j DROP ;;
    ipv6)
      try "IPv6 on loopback" grep -q '^0\{31\}1 ' /proc/net/if_inet6 ;;
    unlimited-stack)
      try "a stack without a limit" ulimit -s unlimited ;;
    program:*)
      command -v "${need#*:}" >/dev/null || { echo "there is no program ${need#*:}"; exit 77; } ;;
    module:*)
      "${PYTHON:-python3}" -B -c 'import importlib.util, sys; sys.exit(not importlib.util.find_spec(sys.argv[1]))' \
        "${need#*:}" 2>/dev/null || { echo "this Python has no module ${need#*:}"; exit 77; } ;;
    *)
      echo "machine.sh: there is no need '$need'" >&2
      exit 2 ;;
  esac
done
