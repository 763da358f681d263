#!/usr/bin/env bash
# Starts slow_link.py with torchft and matplotlib. Run it as root, after a release build.
#
# Usage: slow_link.sh METHOD [OPTION...]    --help lists both, and SLOW_LINK.md explains them
set -euo pipefail
cd "$(dirname "$0")/../../.."

tests/python/environment.sh
python=$(tests/python/environment.sh --print)/bin/python
# The tests' environment stays as it is: torchft asks for other versions of some packages.
packages=$PWD/build/slow_link
if ! [ -e "$packages/installed" ]; then
  install() { "$python" -m pip install --quiet --disable-pip-version-check --upgrade --target "$packages" "$@"; }
  install matplotlib opentelemetry-sdk==1.39.1 opentelemetry-exporter-otlp-proto-http==1.39.1
  install --no-deps torchft==0.2.0
  touch "$packages/installed"
fi
PYTHONPATH=$packages exec "$python" -B tests/bench/pytorch/slow_link.py "$@"
