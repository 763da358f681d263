#!/usr/bin/env bash
# Makes the virtual environment of the Python tests and the linters, or updates it after a change to
# requirements.txt. It is outside the checkout, so that all clones share its gigabytes.
#
# Usage: tests/python/environment.sh [--print]
#   --print   print the folder of the environment and install nothing
set -euo pipefail
requirements=$(dirname "${BASH_SOURCE[0]}")/requirements.txt
folder=${XDG_CACHE_HOME:-$(echo ~)/.cache}/weightmesh/venv

case "$*" in
  "") ;;
  --print) echo "$folder"; exit 0 ;;
  *) sed -n '2,6s/^# \{0,1\}//p' "$0" >&2; exit 2 ;;
esac

mkdir -p "$folder"
exec 9>"$folder.lock"
flock 9

wanted=$(/usr/bin/python3 --version && cat "$requirements")
if [ "$wanted" != "$(cat "$folder/installed.txt" 2>/dev/null)" ]; then
  echo "Python packages: installing into $folder"
  rm -f "$folder/installed.txt"
  /usr/bin/python3 -m venv "$folder"
  "$folder/bin/python" -m pip install --quiet --no-cache-dir --requirement "$requirements"
  echo "$wanted" >"$folder/installed.txt"
fi
# The tests import PyTorch a thousand times, and a quarter of each import would go into collecting garbage.
for packages in "$folder"/lib/python3*/site-packages; do
  echo 'import gc; gc.set_threshold(50_000)' >"$packages/rare_collections.pth"
done
echo "Python packages: all are in $folder."
