#!/usr/bin/env bash
# Checks the images that deploy/docker/build.sh has made with podman: their size and user, and that UCX loads its
# modules and the RDMA drivers. It needs neither a GPU nor an RDMA device.
#
# Usage: tests/kubernetes/images.sh [--gpu BUILD]      as root
#   --gpu BUILD   also the image for GPUs, with the double of the CUDA driver from this build folder
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

version=$(sed -n 's/^project(weightmesh VERSION \([0-9.]*\).*/\1/p' CMakeLists.txt)
work=$(mktemp -d)
container=weightmesh-image-$$
remove() { podman --runtime=runc rm --force --ignore --time=0 --volumes "$container" >/dev/null; }
trap 'remove; rm -rf "$work"' EXIT
fail() { printf 'FAILED: %s\n' "$1"; exit 1; }

# libibverbs loads its drivers only if it sees a device. This one is made up, so no driver takes it.
device=$work/sys/class/infiniband_verbs/uverbs0
mkdir -p "$device" "$work/sys/class/infiniband/none0"
echo none0 >"$device/ibdev"
echo 1:3 >"$device/dev"
echo 1 >"$device/abi_version"
echo 6 >"$device/../abi_version"
chmod -R a+rX "$work"

check_size_and_user() {
  local image=$1 root programs rest
  [ "$(podman image inspect --format '{{.Config.User}}' "$image")" = 65532:65532 ] || fail "$image has another user"
  root=$(podman image mount "$image")
  programs=$(du -cb "$root"/usr/bin/weightmesh* | tail -1 | cut -f1)
  podman image unmount "$image" >/dev/null
  rest=$(($(podman image inspect --format '{{.Size}}' "$image") - programs))
  [ "$rest" -le 80000000 ] || fail "$image has $rest bytes beside the programs"
  echo "$image: not root, $((rest / 1000000)) MB beside the programs"
}

# check_start LIBRARIES ARGUMENT...: the daemon starts on a read-only root, and loads these libraries.
check_start() {
  local libraries=$1 library limit end=$((SECONDS + 60))
  limit=$(ulimit -Hn)
  podman --runtime=runc run --detach --name="$container" --network=none --ipc=none --cap-drop=all \
    --read-only --read-only-tmpfs=false --volume=/run/weightmesh --volume=/var/lib/weightmesh \
    --ulimit="nofile=$limit:$limit" --ulimit="nproc=$limit:$limit" \
    --volume="$work/sys:/made-up:ro" --env=SYSFS_PATH=/made-up --device=/dev/null:/dev/infiniband/uverbs0 \
    "${@:2}" >/dev/null
  until podman --runtime=runc exec "$container" weightmeshctl topology >/dev/null 2>&1; do
    [ $SECONDS -lt $end ] || fail "the daemon does not start: $(podman logs "$container" 2>&1)"
  done
  cat "/proc/$(podman inspect --format '{{.State.Pid}}' "$container")/maps" >"$work/maps"
  podman logs "$container" >"$work/log" 2>&1
  for library in $libraries; do
    grep -q "/${library}[.-]" "$work/maps" || fail "the daemon has not loaded $library: $(cat "$work/log")"
  done
  ! grep "couldn't load driver" "$work/log" || fail "an RDMA driver is missing"
  remove
  echo "  starts read-only, and loads $libraries"
}

rdma="libuct_ib libuct_rdmacm libmlx5 libefa libirdma libbnxt_re"
image=localhost/weightmesh:$version
check_size_and_user "$image"
check_start "$rdma" "$image"

[ "${1:-}" = --gpu ] || exit 0
check_size_and_user "$image-gpu"
check_start "$rdma libuct_ib_mlx5" "$image-gpu"  # on a node without a GPU
check_start "$rdma libuct_ib_mlx5 libuct_cuda" --volume="$(realpath "$2")/gpu_double:/driver:ro" \
  --env=LD_LIBRARY_PATH=/driver "$image-gpu" --gpu-snapshots=any-network
