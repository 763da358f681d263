#!/usr/bin/env bash
# Builds the container images of weightmesh with docker or podman.
#
# Usage: deploy/docker/build.sh [OPTION]...
#   --gpu               also build weightmesh:VERSION-gpu, whose UCX has CUDA and RDMA. Needs --binaries, and
#                       micromamba, which fetches that UCX from conda-forge
#   --ucx FOLDER        with --gpu: take the UCX installed in FOLDER instead
#   --binaries FOLDER   take the programs of a build on this machine (build/release), which must be
#                       Debian 12, instead of compiling them in a container
#   --push REGISTRY     push the images there, and write their names and digests into
#                       deploy/kubernetes/images, which all manifests use
#   --base IMAGE        Debian 12 by another name
#   -h, --help          this text
#
# Images: weightmesh:VERSION (weightmeshd and weightmeshctl) and weightmesh-trainer:VERSION (the example job).
# The same sources and the same Debian packages give the same digests. CONTAINER_TOOL names the tool, if there
# are several.
# Exit status: 0 built, 1 failed, 2 usage.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

die() { printf 'build.sh: %s\n' "$2" >&2; exit "$1"; }

gpu=no
ucx=
binaries=
registry=
options=()
while [ $# -gt 0 ]; do
  case "$1" in
    --gpu) gpu=yes ;;
    --binaries|--push|--base|--ucx)
      [ $# -ge 2 ] || die 2 "$1 needs a value"
      case "$1" in
        --binaries) binaries=$2 ;;
        --ucx) ucx=$2 ;;
        --push) registry=${2%/} ;;
        --base) options+=(--build-arg "BASE=$2") ;;
      esac
      shift ;;
    -h|--help) sed -n '2,/^set /{/^#/!q;s/^# \{0,1\}//p}' deploy/docker/build.sh; exit 0 ;;
    *) die 2 "unknown option '$1'; see --help" ;;
  esac
  shift
done

if [ "$gpu" = yes ] && [ -z "$binaries" ]; then
  die 2 "--gpu needs --binaries: the CUDA Toolkit, which compiles the kernels, is not in the build container"
fi
[ -z "$ucx" ] || [ "$gpu" = yes ] || die 2 "--ucx needs --gpu"
if [ "$gpu" = yes ] && [ -z "$ucx" ] && ! command -v micromamba >/dev/null; then
  die 1 "--gpu needs micromamba; install it (https://mamba.readthedocs.io), or name a UCX of yours with --ucx"
fi

tool=${CONTAINER_TOOL:-}
for candidate in docker podman; do
  if [ -z "$tool" ] && "$candidate" info >/dev/null 2>&1; then tool=$candidate; fi
done
[ -n "$tool" ] || die 1 "neither docker nor podman works here; install podman, or start docker"

version=$(sed -n 's/^project(weightmesh VERSION \([0-9.]*\).*/\1/p' CMakeLists.txt)
# The time is fixed, because podman reuses layers of earlier commits with the time that they had.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-0}
export SOURCE_DATE_EPOCH
options+=(--build-arg "SOURCE_DATE_EPOCH=$SOURCE_DATE_EPOCH")
# docker takes the time of an image from that argument.
if [ "$tool" = podman ]; then options+=(--timestamp "$SOURCE_DATE_EPOCH"); fi

images=()
compiled=()  # what stands in for the stage that compiles

# build TARGET IMAGE
build() {
  "$tool" build --file deploy/docker/Containerfile --target "$1" --tag "$2" "${options[@]}" "${compiled[@]}" . ||
    die 1 "could not build $2"
  images+=("$2")
}

# collect NAME [OPTION]...: takes the files of the images from the programs in $binaries.
collect() {
  deploy/docker/collect.sh "${@:2}" "$binaries" "build/docker/$1/image"
  compiled=(--build-context "build=build/docker/$1")
}

# fetch_ucx FOLDER: installs the UCX of conda-forge there, with its licences.
fetch_ucx() {
  local name unpacked
  rm -rf "$1"
  # The libraries find their drivers by paths that the installation writes into them. In the image that is /usr.
  micromamba create --quiet --yes --override-channels --channel conda-forge --prefix "$1" --relocate-prefix /usr \
    --file deploy/docker/gpu_packages.txt || die 1 "could not fetch UCX from conda-forge"
  rm -rf "$1/share/licenses"  # of packages that the image does not hold
  mkdir -p "$1/share/licenses"
  for name in ucx rdma-core libnl; do
    unpacked=$(sed -n 's/.*"extracted_package_dir": "\([^"]*\)".*/\1/p' "$1/conda-meta/$name"-*.json)
    cp -r "$unpacked/info/licenses" "$1/share/licenses/${unpacked##*/}"
  done
}

[ -z "$binaries" ] || collect debian
build weightmesh "weightmesh:$version"
build trainer "weightmesh-trainer:$version"
if [ "$gpu" = yes ]; then
  if [ -z "$ucx" ]; then
    ucx=$PWD/build/docker/ucx
    fetch_ucx "$ucx"
  fi
  collect gpu --ucx "$ucx"
  build weightmesh "weightmesh:$version-gpu"
fi
for image in "${images[@]}"; do
  "$tool" image inspect --format "$image {{.Id}} {{.Size}} bytes" "$image"
done

# Pushes an image and prints its digest there.
push() {
  local image=$1 there=$2 file
  if [ "$tool" = podman ]; then
    file=$(mktemp)
    podman push --quiet --digestfile "$file" "$image" "docker://$there" >&2 && cat "$file"
    rm -f "$file"
  else
    docker tag "$image" "$there" && docker push --quiet "$there" >&2 &&
      docker image inspect --format '{{range .RepoDigests}}{{println .}}{{end}}' "$there" |
        sed -n "s|^${there%:*}@||p"
  fi
}

[ -n "$registry" ] || exit 0
list=deploy/kubernetes/images/kustomization.yaml
for image in "${images[@]}"; do
  digest=$(push "$image" "$registry/$image")
  [[ "$digest" =~ ^sha256:[0-9a-f]{64}$ ]] || die 1 "could not push $image to $registry; log in there, and try again"
  name=${image%:*}
  case "$image" in *-gpu) name=weightmesh-gpu ;; esac
  sed -i "s|{name: $name, .*|{name: $name, newName: $registry/${image%:*}, digest: \"$digest\"}|" "$list"
done
echo "The manifests use these images now: $list"
