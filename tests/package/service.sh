#!/usr/bin/env bash
# Checks the system service: systemd understands the unit and its drop-ins, they stay closed, and the default
# configuration opens nothing.
#
# Usage: service.sh SOURCE_FOLDER WEIGHTMESHD
set -euo pipefail

source=$(realpath "$1")/deploy/systemd
weightmeshd=$(realpath "$2")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
bad=0
complain() { printf '%s\n' "$1"; bad=$((bad + 1)); }

# check_unit EXPOSURE_MAX [DROP_IN]...: tenths of the points that systemd-analyze gives.
check_unit() {
  local most=$1 unit=$work/weightmeshd.service told
  shift
  cat "$source/weightmeshd.service" "${@/#/$source/}" | sed "s|/usr/bin/weightmeshd|$weightmeshd|" >"$unit"
  told=$(systemd-analyze verify --man=no "$unit" 2>&1) || complain "systemd refuses the unit"
  [ -z "$told" ] || complain "the unit with '$*': $told"
  told=$(systemd-analyze security --offline=yes --no-pager --threshold="$most" "$unit" 2>&1) ||
    complain "the unit with '$*' is too open: $(tail -n 1 <<<"$told")"
  printf '%s\n' "$(tail -n 1 <<<"$told") $*"
}
check_unit 20
cp "$source/weightmeshd-nvidia.service" "$work"
told=$(systemd-analyze verify --man=no "$work/weightmeshd-nvidia.service" 2>&1) && [ -z "$told" ] ||
  complain "weightmeshd-nvidia.service: $told"
for key in Wants After; do
  grep -qxF "$key=weightmeshd-nvidia.service" "$source/weightmeshd-gpu.conf" ||
    complain "with weightmeshd-gpu.conf the daemon may start before the GPU's devices exist: $key is missing"
done
check_unit 20 weightmeshd-rdma.conf weightmeshd-gpu.conf
check_unit 20 weightmeshd-low-port.conf

config=$source/weightmeshd.textproto
effective=$("$weightmeshd" --config "$config" --print-config) || complain "the default configuration is wrong"
grep -qxF 'listen_address: "127.0.0.1:7473"' <<<"$effective" || complain "the default configuration is open"
grep -qxF 'attach_group: "weightmesh"' <<<"$effective" || complain "trainers may not attach"

# The examples in its comments are right, too. insecure_plaintext takes the place of tls.
sed -nE 's/^# ( *[a-z_]+(:| \{).*|\})$/\1/p' "$config" >"$work/examples.textproto"
[ "$(wc -l <"$work/examples.textproto")" -ge 8 ] || complain "no examples found in $config"
for without in '/^insecure_plaintext/d' '/^tls/,/^}/d'; do
  sed "$without" "$work/examples.textproto" >"$work/some.textproto"
  "$weightmeshd" --config "$work/some.textproto" --print-config >/dev/null || complain "an example is wrong"
done
[ "$bad" -eq 0 ]
