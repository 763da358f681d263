#!/usr/bin/env bash
# Does with the Debian packages what operators do, on two machines in booted containers: install, form a mesh,
# upgrade one machine after the other while a run trains on both, reboot, remove, purge.
#
# Usage: tests/package/boot.sh [BUILD_FOLDER]      as root; BUILD_FOLDER is build/release by default
#
# Needs `deploy/install_packages.sh containers`, and a build of all targets. Takes one to three minutes.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

build=$(realpath "${1:-build/release}")
[ "$(id -u)" = 0 ] || { echo "boot.sh: containers need root; run it with sudo"; exit 2; }
. tests/package/machines.sh

state_is() { [ "$(on "$1" systemctl is-active weightmeshd)" = "$2" ]; }
# The trainer's last line tells that it is not alone.
trains() { on "$1" journalctl --no-pager -o cat -n 1 -u trainer | grep -qE ' starts$|with the mesh again$'; }

# Writes the packages of this build, and the same with a higher version and another default configuration.
make_packages() {
  local changed=$work/changed
  cpack --config "$build/CPackConfig.cmake" -B "$work/packages" >"$work/cpack.txt" 2>&1 ||
    { cat "$work/cpack.txt"; fail "the packages cannot be made"; }
  dpkg-deb -R "$work"/packages/weightmesh_*.deb "$changed"
  sed -i 's/^Version: .*/&+next/' "$changed/DEBIAN/control"
  echo "# A line of the next release." >>"$changed/etc/weightmesh/weightmeshd.textproto"
  dpkg-deb --root-owner-group -Zgzip -b "$changed" "$work/next.deb" >/dev/null
  needed=$(dpkg-deb -f "$work"/packages/weightmesh_*.deb Depends | sed 's/([^)]*)//g; s/|[^,]*//g; s/ //g')
}

copy_packages() {
  local k
  cmake --install "$build" --prefix "$work/prefix" >/dev/null
  cmake -S tests/package/outside -B "$work/outside" -DCMAKE_PREFIX_PATH="$work/prefix" >/dev/null
  cmake --build "$work/outside" >/dev/null
  for k in 1 2; do
    mkdir "$work/node$k/packages"
    cp "$work"/packages/{weightmesh_,libweightmesh1_}*.deb "$work/next.deb" "$work/node$k/packages"
    cp "$work/outside/outside_trainer" "$work/node$k/usr/local/bin"
  done
}

check_default() {
  local k=$1 open
  await 10 "the start of the daemon after its installation" state_is "$k" active
  open=$(on "$k" ss -Hltnu | awk '{ print $5 }' | grep -vE '^(127\.0\.0\.1|\[::1\]|\[::ffff:127\.0\.0\.1\]):' || true)
  [ -z "$open" ] || fail "an installation opens $open"
  on "$k" weightmeshctl topology >/dev/null
  on "$k" getent group weightmesh >/dev/null || fail "the group weightmesh is missing"
}

# Follows the default configuration: makes certificates, copies them to their machines, uses the examples.
form_mesh() {
  local k
  on 1 weightmeshctl certificates new /root/tls --peer node-1 --peer node-2 --operator me >/dev/null
  for k in 1 2; do
    cp -r "$work/node1/root/tls/peer/node-$k" "$work/node$k/root"
    on "$k" sh -c "install -o weightmesh -m 400 /root/node-$k/*.pem /etc/weightmesh/tls"
    on "$k" sed -Ei -e 's/^# ( *[a-z_]+(:| \{).*|\})$/\1/' -e '/^insecure_plaintext/d' \
      -e "s/10\.0\.0\.1/10.77.0.$k/; s/10\.0\.0\.2/10.77.0.$((3 - k))/" /etc/weightmesh/weightmeshd.textproto
    on "$k" systemctl restart weightmeshd
  done
}

train() {
  on "$1" useradd --groups weightmesh trainer
  on "$1" systemd-run --quiet --unit=trainer --uid=trainer --property=RemainAfterExit=yes \
    /usr/local/bin/outside_trainer "node$1" 2 0
  ! on "$1" runuser -u trainer cat /etc/weightmesh/tls/private_key.pem 2>/dev/null ||
    fail "trainers can read the daemon's private key"
}

# upgrade K: a failure, or a question, would end this script.
upgrade() { on "$1" dpkg --force-confdef --force-confold -i /packages/next.deb >/dev/null 2>&1; }

# Upgrades one machine. Its trainer must join the run again by itself.
upgrade_while_training() {
  local k=$1 before
  before=$(property "$k" MainPID weightmeshd)
  upgrade "$k"
  state_is "$k" active || fail "the daemon does not run after the upgrade"
  [ "$(property "$k" MainPID weightmeshd)" != "$before" ] || fail "the old daemon still runs"
  on "$k" grep -q '^seeds: ' /etc/weightmesh/weightmeshd.textproto || fail "an upgrade overwrites the configuration"
  await 30 "that the trainer of node $k joins again" trains "$k"
  all_arrived "$((3 - k))" || fail "the upgrade of machine $k has cost the other one segments"
}
all_arrived() {
  on "$1" weightmeshctl --tls /etc/weightmesh/tls --daemon "10.77.0.$1:7473" stats |
    grep -E "^outside +node$1 +[1-9][0-9]* +100\.0 % +- " >/dev/null
}

# A daemon that hangs is started again; one that only has little time is not.
watch_over() {
  local k=$1 restarts
  on "$k" sh -c 'mkdir -p /run/systemd/system/weightmeshd.service.d
    printf "[Service]\nWatchdogSec=3\n" >/run/systemd/system/weightmeshd.service.d/watchdog.conf
    systemctl daemon-reload; systemctl restart weightmeshd'
  on "$k" systemd-run --quiet --unit=load sh -c 'for i in 1 2 3 4 5 6 7 8; do while :; do :; done & done; wait'
  sleep 8
  on "$k" systemctl stop load
  restarts=$(property "$k" NRestarts weightmeshd)
  [ "$restarts" = 0 ] || fail "the watchdog has killed a daemon that works"
  on "$k" systemctl kill --kill-who=main --signal=STOP weightmeshd
  await 30 "the restart of a daemon that hangs" says "$k" weightmeshd "Watchdog timeout"
  await 30 "the restart of a daemon that hangs" state_is "$k" active
}

end_training() {
  local k=$1
  on "$k" systemctl kill --kill-who=main --signal=TERM trainer
  await 30 "the end of the trainer" says "$k" trainer " ends: "
  on "$k" journalctl --no-pager -o cat -u trainer | grep ' ends: '
  [ "$(property "$k" ExecMainStatus trainer)" = 0 ] || fail "the trainer of node $k had an error"
}

# The address of the configuration comes late, as at boot.
lose_address() {
  on 1 systemctl stop weightmeshd
  ip -n weightmesh1 address delete 10.77.0.1/24 dev eth0
  on 1 systemctl start --no-block weightmeshd
  await 10 "a failed start" says 1 weightmeshd "Scheduled restart job"
  ip -n weightmesh1 address add 10.77.0.1/24 dev eth0
  await 30 "a start when the address is there" state_is 1 active
}

# An upgrade does not start what the operator has stopped or masked.
leave_stopped() {
  local k=$1
  on "$k" systemctl stop weightmeshd
  upgrade "$k"
  state_is "$k" inactive || fail "an upgrade has started a daemon that was stopped"
  on "$k" systemctl mask weightmeshd 2>/dev/null
  upgrade "$k"
  [ "$(property "$k" LoadState weightmeshd)" = masked ] || fail "an upgrade has unmasked the service"
  on "$k" systemctl unmask weightmeshd 2>/dev/null
}

# A daemon that cannot start does not break the upgrade, which says what to do.
upgrade_with_wrong_configuration() {
  local k=$1 config=/etc/weightmesh/weightmeshd.textproto told
  on "$k" sh -c "echo 'no_such_field: 1' >>$config"
  told=$(on "$k" dpkg --force-confold -i /packages/next.deb 2>&1) || fail "the upgrade breaks: $told"
  grep -q "systemctl status weightmeshd" <<<"$told" || fail "the upgrade hides that the daemon fails: $told"
  on "$k" sh -c "sed -i /no_such_field/d $config; systemctl start weightmeshd"
}

remove() {
  local k=$1
  on "$k" dpkg --remove weightmesh >/dev/null 2>&1
  on "$k" test -f /var/lib/weightmesh/node_id || fail "a removal deletes the state"
  # Meanwhile the daemon's user vanishes, and somebody else gets its number.
  on "$k" deluser --quiet weightmesh >/dev/null 2>&1
  on "$k" adduser --quiet --system --no-create-home somebody
  upgrade "$k"
  state_is "$k" active || fail "the daemon does not run after it was installed again"
  on "$k" grep -q '^seeds: ' /etc/weightmesh/weightmeshd.textproto || fail "a removal deletes the configuration"
}

purge() {
  local k=$1 left
  on "$k" touch /var/lib/weightmesh/notes
  on "$k" dpkg --purge weightmesh >/dev/null 2>&1
  on "$k" test -f /etc/weightmesh/tls/private_key.pem || fail "a purge deletes keys"
  on "$k" test -f /var/lib/weightmesh/notes || fail "a purge deletes files of others"
  on "$k" rm -r /var/lib/weightmesh /etc/weightmesh
  on "$k" systemctl mask weightmeshd 2>/dev/null
  upgrade "$k"
  on "$k" systemctl unmask weightmeshd 2>/dev/null
  on "$k" systemctl start weightmeshd
  on "$k" dpkg --purge weightmesh >/dev/null 2>&1
  left=$(on "$k" find /etc /var/lib /run -name '*weightmesh*' -not -path '/var/lib/dpkg/*' 2>/dev/null || true)
  [ -z "$left" ] || fail "a purge leaves: $left"
}

step "makes the packages and two machines"
make_packages
make_machines "$build" "$needed"
copy_packages
step "installs them on a running machine, and in an image before its first boot"
boot 1
on 1 sh -c 'dpkg -i /packages/weightmesh_*.deb /packages/libweightmesh1_*.deb' >/dev/null 2>&1
"${nspawn[@]}" --directory="$work/node2" --pipe \
  sh -c 'dpkg -i /packages/weightmesh_*.deb /packages/libweightmesh1_*.deb' >/dev/null 2>&1
boot 2
for k in 1 2; do check_default $k; done
step "forms a mesh, and trains"
form_mesh
for k in 1 2; do train $k; done
for k in 1 2; do await 30 "the start of the run" says $k trainer "starts"; done
for k in 1 2; do step "upgrades machine $k"; upgrade_while_training $k; done
step "keeps the daemon busy, and stops it"
watch_over 2
await 30 "that the trainer joins again" trains 2
for k in 1 2; do end_training $k; done
step "starts without an address, and after a reboot"
lose_address
reboot 2
await 30 "a start of the daemon at boot" state_is 2 active
on 2 test -S /run/weightmesh/attach.sock || fail "the attach socket is missing after a reboot"
step "upgrades a daemon that was stopped, and one that cannot start"
leave_stopped 1
on 1 systemctl start weightmeshd
upgrade_with_wrong_configuration 1
step "removes, installs again, and purges"
remove 1
purge 1
step "all is well"
