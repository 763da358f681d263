#!/usr/bin/env bash
# Installs weightmesh into a new virtual environment outside the checkout, and trains with `weightmesh run`.
#
# Usage: installed.sh BUILD     from the wheels that deploy/wheel/build.sh has left in build/wheels. Their daemon also
#                               trains beside that of BUILD
#        installed.sh --wheels FOLDER   from the wheels in FOLDER, as before they are published
#        installed.sh --git     from a git URL of the last commit, with the packages of this Debian
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
[[ $# = 1 && $1 != --wheels || $# = 2 && $1 = --wheels ]] || { sed -n '2,7s/^# \{0,1\}//p' "$0" >&2; exit 2; }

fail() { printf 'installed.sh: %s\n' "$1" >&2; exit 1; }

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
unset PYTHONPATH LD_LIBRARY_PATH "${!WEIGHTMESH_@}"
/usr/bin/python3 -m venv "$work/venv"
install=("$work/venv/bin/pip" install --quiet --disable-pip-version-check)
"${install[@]}" --no-compile "$(grep '^numpy==' "$root/tests/python/requirements.txt")"
if [ "$1" = --git ]; then
  url=git+file://$root@$(git -C "$root" rev-parse HEAD)
  # With the options of the preset release, the compiler cache has most files.
  CMAKE_ARGS=-DWEIGHTMESH_WERROR=ON "$work/venv/bin/pip" install --verbose \
    "$url#subdirectory=client/python" "$url#subdirectory=deploy/wheel" >"$work/built" 2>&1 || fail "$(cat "$work/built")"
elif [ "$1" = --wheels ]; then
  "${install[@]}" --no-index --find-links "$(realpath -e "$2")" 'weightmesh[daemon]'
else
  build=$(realpath -e "$1")
  "${install[@]}" --no-index --find-links "$root/build/wheels" 'weightmesh[daemon]'
fi

cd "$work"
cp "$root/tests/python/launcher/launched_trainer.py" train.py
PATH=$work/venv/bin:$PATH
weightmesh --version
weightmeshd --version
weightmeshctl --version
timeout 300 weightmesh run --local 2 train.py 20 | tee output
[ "$(grep -c '"event": "mixed"' output)" = 2 ] || fail "not both replicas have mixed"
[ "$(grep -c '"agreed": true' output)" = 2 ] || fail "not both replicas have agreed"

# The README's script needs PyTorch, whose gigabytes the tests' environment has already.
"$root/tests/python/environment.sh"
packages=$(echo venv/lib/python3*/site-packages)
echo "$("$root/tests/python/environment.sh" --print)/${packages#venv/}" >"$packages/pytorch.pth"
WEIGHTMESH_TEST_INSTALLED=1 PYTHONPATH=$root/tests/python \
  python3 -B "$root/tests/python/examples/readme_test.py" || fail "the README's script fails"

if [ "$1" = --git ]; then
  ! grep "Building with" built | grep -v "system's toolchain and .*nvcc" ||
    fail "pip has not built both wheels with the system's libraries and an nvcc"
  exit 0
fi
if [ "$1" != --wheels ]; then
  "${install[@]}" "$(cd "$root/deploy/wheel" && python3 -Bc 'import conda_forge; print(conda_forge.FETCHER)')"
  python3 -B "$root/tests/wheel/portable.py" "$build" || fail "the wheels are not portable"
fi
# UCX opens its modules at run time, and is silent if one cannot be loaded. The loader tells what it has loaded.
LD_DEBUG=files timeout 300 weightmeshd --check --listen 127.0.0.1:0 --http none --state-directory state \
  --attach-socket attach.sock >loaded 2>&1 || fail "weightmeshd --check fails: $(grep -v '^ *[0-9]*:' loaded)"
for library in libucp libuct_ib libuct_ib_mlx5 libibverbs libmlx5 librxe-rdmav libssl libgrpc libstdc++; do
  grep -q "calling init: .*/weightmesh_daemon/.*/$library[.0-9]" loaded || fail "$library is not loaded from the wheel"
done
