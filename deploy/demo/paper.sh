#!/usr/bin/env bash
# Repeats the table of the Crossover-SGD paper on UCI Letter: installs packages, builds, trains, compares.
#
# Usage: deploy/demo/paper.sh [--no-install] [OPTION]...     (--help lists the options)
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")

# Debian's Python has SciPy and Matplotlib as packages.
paper=("${PYTHON:-/usr/bin/python3}" -B "$here/paper")
install=yes
for argument in "$@"; do
  case "$argument" in
    --no-install) install=no ;;
    --help|-h) exec "${paper[@]}" --help ;;
    *) paper+=("$argument") ;;
  esac
done

if [ "$install" = yes ]; then "$here/../install_packages.sh" "build and run" paper >&2; fi
"$here/build.sh" weightmeshd weightmeshctl letter_trainer
exec "${paper[@]}"
