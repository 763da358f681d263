#!/usr/bin/env bash
# From nothing to a mesh that trains: installs packages, builds a release, starts the demo.
#
# Usage: deploy/demo/run.sh [--no-install] [option of weightmesh_demo]...
#   --no-install   do not install packages
#   --help         this text and, once it is built, that of weightmesh_demo
#
# Everything else goes to build/release/bin/weightmesh_demo.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

build=build/release
install=yes
demo_arguments=()
for argument in "$@"; do
  case "$argument" in
    --no-install) install=no ;;
    --help|-h)
      sed -n '2,8s/^# \{0,1\}//p' deploy/demo/run.sh
      if [ -x "$build/bin/weightmesh_demo" ]; then exec "$build/bin/weightmesh_demo" --help; fi
      exit 0 ;;
    *) demo_arguments+=("$argument") ;;
  esac
done

# Standard output stays the demo's own, for --output json.
if [ "$install" = yes ]; then
  deploy/install_packages.sh "build and run" >&2
fi

# With the manual pages, `cmake --install` has all that it needs.
deploy/demo/build.sh weightmeshd weightmeshctl weightmesh_demo letter_trainer manual_of_weightmeshd manual_of_weightmeshctl

exec "$build/bin/weightmesh_demo" \
  --weightmeshd "$build/bin/weightmeshd" \
  --letter-trainer "$build/bin/letter_trainer" \
  --data client/examples/data/letter-recognition.data \
  ${demo_arguments[@]+"${demo_arguments[@]}"}
