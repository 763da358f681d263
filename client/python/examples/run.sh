#!/usr/bin/env bash
# Tries an example on this machine: `weightmesh run --local REPLICAS --ranks`, also before the package is installed.
#
# Usage: run.sh [-n REPLICAS] EXAMPLE.py [option of the example]...     (4 replicas by default)
#
# It takes the programs of build/release if they are built, and those that are installed otherwise.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
build=${WEIGHTMESH_BUILD:-$here/../../../build/release}

replicas=4
if [ "${1-}" = -n ]; then replicas=$2; shift 2; fi
if [ $# -eq 0 ]; then sed -n '2,6s/^# \{0,1\}//p' "$0"; exit 2; fi
example=$1
shift
[ -f "$example" ] || example=$here/$example

if [ -x "$build/bin/weightmeshd" ]; then
  export WEIGHTMESH_PROGRAMS=$build/bin WEIGHTMESH_LIBRARY=$build/lib/libweightmesh.so
  export PYTHONPATH=$here/..${PYTHONPATH:+:$PYTHONPATH}
fi

# The ranks are for the comparison with DistributedDataParallel.
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-1}
exec "${PYTHON:-python3}" -m weightmesh run --local "$replicas" --ranks "$example" "$@"
