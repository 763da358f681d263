#!/usr/bin/env bash
# Checks .github/workflows with actionlint, which the wheels' fetcher takes from conda-forge.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

prefix=${XDG_CACHE_HOME:-$HOME/.cache}/weightmesh/conda-forge/actionlint
if [ ! -e "$prefix/complete" ]; then
  venv=$(mktemp -d)
  trap 'rm -rf "$venv"' EXIT
  python3 -m venv "$venv"
  "$venv/bin/pip" install --quiet --require-hashes --requirement deploy/wheel/locks/tools.txt
  "$venv/bin/python" deploy/wheel/conda_forge.py "$prefix" actionlint=1.7
fi
"$prefix/bin/actionlint" -verbose .github/workflows/*.yml
