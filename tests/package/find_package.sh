#!/usr/bin/env bash
# Installs a build into a folder, moves the folder, and builds a project against it that is not in the tree: by
# find_package and by pkg-config. Its trainer then trains with the installed daemon. Python finds its package there, too.
#
# Usage: find_package.sh BUILD_FOLDER
set -euo pipefail

build=$(realpath "$1")
outside=$(realpath "$(dirname "$0")")/outside
work=$(mktemp -d)
daemon=
trap '[ -z "$daemon" ] || kill "$daemon"; wait; rm -rf "$work"' EXIT
cd "$work"

cmake --install "$build" --prefix "$work/first" >installed.txt
mv first moved
[ -z "$(find moved -name '*.service')" ] || { echo "system files have no place in a prefix"; exit 1; }
protoc --proto_path=moved/share/weightmesh --descriptor_set_out=mesh.pb proto/weightmesh/v1/mesh.proto

cmake -S "$outside" -B project -DCMAKE_PREFIX_PATH="$work/moved" -DCMAKE_BUILD_TYPE=Debug >project.txt ||
  { cat project.txt; exit 1; }
cmake --build project >>project.txt || { cat project.txt; exit 1; }

PKG_CONFIG_PATH=$(dirname "$(find moved -name weightmesh.pc)")
export PKG_CONFIG_PATH
read -ra flags < <(pkg-config --cflags --libs weightmesh)
c++ -std=c++17 "$outside/trainer.cc" "${flags[@]}" -o by_pkg_config

export WEIGHTMESH_SOCKET=$work/attach.sock
moved/bin/weightmeshd --listen 127.0.0.1:0 --state-directory state --attach-socket "$WEIGHTMESH_SOCKET" \
  2>daemon.txt &
daemon=$!
until [ -S "$WEIGHTMESH_SOCKET" ]; do
  kill -0 "$daemon" || { cat daemon.txt; exit 1; }
  sleep 0.02
done
project/outside_trainer found 1 5
LD_LIBRARY_PATH=$(dirname "$PKG_CONFIG_PATH") ./by_pkg_config by_pkg_config 1 5

PYTHONPATH=moved/lib/python3/dist-packages python3 -B -c 'import weightmesh; print("Python has", weightmesh.version())'
