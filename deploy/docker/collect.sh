#!/usr/bin/env bash
# Collects the files of the images: the programs, and what they need of the Debian packages that own their
# libraries. Runs on Debian 12, where the programs were built.
#
# Usage: deploy/docker/collect.sh [--ucx FOLDER] BUILD OUT
#   --ucx FOLDER   take the UCX installed in FOLDER instead of Debian's. It must have CUDA and RDMA
#   BUILD          the build folder, for example build/release
#   OUT            gets the folders weightmesh, trainer and empty
#
# All files get the time SOURCE_DATE_EPOCH, so that equal programs give equal images.
set -euo pipefail
export LC_ALL=C

die() { printf 'collect.sh: %s\n' "$1" >&2; exit 1; }

ucx=
if [ "${1:-}" = --ucx ]; then
  ucx=$(realpath "$2")
  for file in bin/ucx_info lib/libucp.so.0 lib/ucx/libuct_cuda.so.0 lib/ucx/libuct_ib.so.0; do
    [ -e "$ucx/$file" ] || die "there is no $file in $ucx; give a UCX built --with-cuda and --with-verbs"
  done
  shift 2
fi
[ $# = 2 ] || die "needs BUILD and OUT; see the top of this file"
build=$(realpath "$1")
mkdir -p "$2"
out=$(realpath "$2")
source=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
libraries=usr/lib/$(gcc -print-multiarch)
# These must fit the GPU driver of the node, so the container runtime brings them. Without them UCX leaves CUDA out.
brought_by_driver='libcuda\.so\.1|libnvidia-ml\.so\.1'

# Prints the package that owns a library. Packages write /lib or /usr/lib, which is one folder. Fails if no
# package owns it.
owner_of() {
  dpkg-query -S "*${1#/usr}" 2>/dev/null | sed -n '1s/: .*//p' | grep .
}

# Copies what programs need of a package at run time, and its licence. A scanner for vulnerabilities finds
# the package by its entry in status.d.
add_package() {
  local root=$1 package=$2 file
  local entry=$root/var/lib/dpkg/status.d/${package%%:*}
  [ ! -e "$entry" ] || return 0
  dpkg-query -s "$package" >"$entry"
  dpkg-query -L "$package" |
    grep -E '^(/usr)?/lib(64)?/|^/etc/|^/usr/share/doc/[^/]*/copyright$' |
    grep -vE '/(gconv|systemd|udev|modprobe\.d|tmpfiles\.d|init\.d)(/|$)' |
    while IFS= read -r file; do
      if [ -L "$file" ] || [ ! -d "$file" ]; then printf '%s\n' "${file#/}"; fi
    done |
    tar -C / --create --files-from=- |
    tar -C "$root" --extract --keep-directory-symlink
}

# Adds the libraries that the files in `root` load, and those that these load, until none is missing. UCX
# opens modules at run time, so every library of a package counts, not only those that a program names.
add_libraries() {
  local root=$1 told name path package added=yes
  while [ "$added" = yes ]; do
    added=no
    told=$(find "$root/usr" -type f \( -path '*/bin/*' -o -name '*.so*' \) \
      -exec env LD_LIBRARY_PATH="$root/usr/lib:$build/lib" ldd {} + 2>/dev/null | grep -vE "$brought_by_driver" || true)
    if grep 'not found' <<<"$told" >&2; then
      die "these libraries are missing on this machine; install their packages"
    fi
    while read -r name path; do
      if [ -e "$root/$libraries/$name" ] || [ -e "$root/usr/lib/$name" ]; then continue; fi
      added=yes
      path=$(realpath "$path")
      if package=$(owner_of "$path"); then
        add_package "$root" "$package"
        # Which BLAS libopenblas.so.0 is, is a choice of this machine and not in a package.
        [ -e "$root/$libraries/$name" ] || ln -s "$path" "$root/$libraries/$name"
      else
        cp "$path" "$root/$libraries/$name"
      fi
    done < <(sed -n 's/^[[:space:]]*\([^ ]*\) => \(\/[^ ]*\) .*/\1 \2/p' <<<"$told" | sort -u)
  done
}

# Copies the UCX in $ucx to /usr, with the RDMA libraries and drivers that it brings. UCX's hooks for cudaMalloc
# (libucm_cuda) are left out: they need the CUDA runtime, which the daemon does not use.
add_ucx() (
  local root=$1 file
  cd "$ucx"
  for file in bin/ucx_info lib/libuc[mpst].so.* lib/ucx/libuct_*.so.* etc/ucx share/licenses \
      lib/lib{ibverbs,rdmacm,nl-3,nl-route-3}.so.* lib/libibverbs etc/libibverbs.d; do
    [ ! -e "$file" ] || cp -R --no-dereference --parents "$file" "$root/usr"
  done
  # Some drivers are links to a library, such as libmlx5.
  for file in lib/libibverbs/*; do
    [ -L "$file" ] || continue
    file=$(realpath "$file")
    cp --no-dereference "${file%.so.*}".so.* "$root/usr/lib"
  done
)

# Begins an image: one user, and the files by which scanners and GPU runtimes know Debian.
begin() {
  local root=$1 name
  mkdir -p "$root"/{dev,etc,proc,run,sys,tmp,usr/bin,usr/lib64,"$libraries",var/lib/dpkg/status.d}
  for name in bin lib lib64; do ln -s "usr/$name" "$root/$name"; done
  echo 'weightmesh:x:65532:65532:weightmesh:/nonexistent:/usr/sbin/nologin' >"$root/etc/passwd"
  echo 'weightmesh:x:65532:' >"$root/etc/group"
  echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
  cp /etc/debian_version "$root/etc/"
  cp /usr/lib/os-release "$root/usr/lib/"
  ln -s ../usr/lib/os-release "$root/etc/os-release"
  mkdir -p "$root/usr/share/doc/weightmesh"
  cp "$source/LICENSE" "$root/usr/share/doc/weightmesh/copyright"
}

# Ends it: the same times and modes on every machine.
finish() {
  local root=$1 all programs
  chmod -R u=rwX,go=rX "$root"
  find "$root" -exec touch --no-dereference --date="@${SOURCE_DATE_EPOCH:-0}" {} +
  all=$(du -s --apparent-size --block-size=kB "$root" | cut -f1)
  programs=$(du -s --apparent-size --block-size=kB "$root/usr/bin" | cut -f1)
  echo "$(basename "$root"): $all, of which the programs are $programs"
}

rm -rf "${out:?}"/{weightmesh,trainer,empty}

root=$out/weightmesh
begin "$root"
for program in weightmeshd weightmeshctl; do strip -o "$root/usr/bin/$program" "$build/bin/$program"; done
cp /usr/bin/install "$root/usr/bin/"   # makes the folder of the attach socket on a Kubernetes node
[ -z "$ucx" ] || add_ucx "$root"
# libibverbs opens the drivers of RDMA devices at run time, and only those of its own version.
[ -d "$root/usr/lib/libibverbs" ] || add_package "$root" ibverbs-providers
add_libraries "$root"
finish "$root"

root=$out/trainer
begin "$root"
strip -o "$root/usr/bin/letter_trainer" "$build/bin/letter_trainer"
mkdir -p "$root/usr/share/weightmesh"
cp "$source"/client/examples/data/{letter-recognition.data,README.md} "$root/usr/share/weightmesh/"
add_libraries "$root"
finish "$root"

# The owner of a folder in an image cannot come from here: see Containerfile.
mkdir "$out/empty"
touch --date="@${SOURCE_DATE_EPOCH:-0}" "$out/empty"
