#!/usr/bin/env bash
# Builds and runs the benchmarks: a table for people, one JSON file for programs. It takes over an hour.
#
# Usage: tests/bench/run.sh [OPTION]...
#   --only NAME         only rows whose name begins with NAME (mix, pull, round-latency, ...)
#   --against REVISION  build that revision too, run both in turns, and print for each row the ratio
#                       of this tree's figure to that revision's
#   --turns N           with --against: how often each of the two runs (default: 5)
#   --json FILE         where the rows go, as one JSON array (default: bench.json in the build's folder)
#   --ucx PREFIX        build with the UCX installed there, in build/release-ucx, and compare with its
#                       ucx_perftest; pip install libucx-cu12 has one, in site-packages/libucx
#   --no-install        do not install what the figures are compared with: ucx_perftest, iperf3, PyTorch
#   -h, --help          this text
#
# A row is a ratio of two figures that were measured in the same run, or a count. It has a bar, and the
# table says whether the figure meets it. Rows that need root or a missing program are left out, with a
# message. Let nothing else run on the machine. Exit status: 0 everything ran, whatever the figures;
# 1 a benchmark failed, or with --against a row is worse by more than its noise; 2 usage.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit 1

usage_error() { printf 'tests/bench/run.sh: %s; see --help\n' "$1" >&2; exit 2; }

install=yes
only=
against=
turns=5
json=
ucx=
while [ $# -gt 0 ]; do
  case "$1" in
    --no-install) install=no ;;
    --only|--against|--turns|--json|--ucx)
      [ $# -ge 2 ] || usage_error "$1 needs a value"
      case "$1" in
        --only) only=$2 ;;
        --against) against=$2 ;;
        --turns) turns=$2 ;;
        --json) json=$2 ;;
        --ucx) ucx=$2 ;;
      esac
      shift ;;
    -h|--help) sed -n '2,/^set /{/^#/!q;s/^# \{0,1\}//p}' tests/bench/run.sh; exit 0 ;;
    *) usage_error "unknown option '$1'" ;;
  esac
  shift
done
[[ "$turns" =~ ^[1-9][0-9]*$ ]] || usage_error "--turns needs a number, not '$turns'"
if [ -n "$against" ]; then
  commit=$(git rev-parse --verify --quiet "$against^{commit}") ||
    usage_error "--against $against: there is no such revision"
fi

# The benchmarks, and how the names of their rows begin.
declare -A rows_of=(
  [memory_bench]="publish mix"
  [fragment_bench]="fragment"
  [global_bench]="global-encode global-apply"
  [owner_bench]="owner-cores"
  [protocol_bench]="protocol"
  [gpu_bench]="gpu"
  [host_copies]="host-copies"
  [gpu_counts]="global-waits global-bus"
  [checkpoints]="checkpoint"
  [collectives]="collectives"
  [lifecycle]="lifecycle"
  [step_overhead]="python"
  [core_bench]="schedule core-steps"
  [spot_bench]="spot-goodput"
  [pull_bench]="pull"
  [link_bench]="link"
  [process_bench]="round-latency step-overhead idle replica-memory"
  [overlap_pace]="slow-trainer"
  [membership_bench]="detect membership join-wave death-round"
  [churn_bench]="churn"
  [join_bench]="join-time join-donors"
  [mesh_bench]="round-fp32 round-bf16 slow-link"
  [model_bench]="size far stream dead-path fragments job shares example"
)
benchmarks=()
gpu=
if ldconfig -p | grep -q 'libcuda\.so\.1'; then gpu=gpu_bench; fi  # only where there is a driver
for benchmark in $gpu memory_bench fragment_bench global_bench owner_bench protocol_bench \
                 core_bench spot_bench pull_bench link_bench process_bench checkpoints step_overhead collectives lifecycle \
                 overlap_pace membership_bench churn_bench join_bench mesh_bench model_bench host_copies gpu_counts; do
  for beginning in ${rows_of[$benchmark]}; do
    if [[ "$beginning" == "$only"* || "$only" == "$beginning"* ]]; then
      benchmarks+=("$benchmark")
      break
    fi
  done
done
[ "${#benchmarks[@]}" -gt 0 ] || usage_error "no row's name begins with '$only'"

if [ "$install" = yes ]; then
  deploy/install_packages.sh "build and run" test benchmarks && tests/python/environment.sh || exit 1
fi
pytorch=$(tests/python/environment.sh --print)/bin/python
[ -x "$pytorch" ] || usage_error "--no-install needs the PyTorch that tests/python/environment.sh installs"
build=build/release
configuration=()
if [ -n "$ucx" ]; then
  [ -f "$ucx/lib/cmake/ucx/ucx-config.cmake" ] ||
    usage_error "--ucx $ucx: no UCX is installed there (lib/cmake/ucx/ucx-config.cmake is missing)"
  ucx=$(realpath "$ucx")
  build=build/release-ucx
  configuration=(-B "$build" -Ducx_DIR="$ucx/lib/cmake/ucx")
  chmod u+x "$ucx"/bin/ucx_perftest 2>/dev/null  # pip installs it without this permission
  export PATH=$ucx/bin:$PATH LD_LIBRARY_PATH=$ucx/lib${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}
fi

# build_benchmarks ROOT: builds the chosen benchmarks that the tree at ROOT has.
build_benchmarks() (
  cd "$1" || exit 1
  targets=()
  for benchmark in "${benchmarks[@]}"; do
    if [ -n "$(find tests/bench -name "$benchmark.cc")" ]; then targets+=("$benchmark"); fi
    # The others measure functions within their own process.
    case "$benchmark" in
      memory_bench|fragment_bench|global_bench|owner_bench|protocol_bench|core_bench|pull_bench|link_bench) ;;
      checkpoints|step_overhead|host_copies|gpu_counts) targets+=(weightmeshd weightmesh) ;;
      collectives|lifecycle) targets+=(weightmeshd weightmeshctl weightmesh) ;;
      model_bench) targets+=(weightmeshd weightmeshctl weightmesh letter_trainer) ;;
      *) targets+=(weightmeshd gossip_trainer) ;;
    esac
  done
  # Another revision may be older than this compiler's warnings.
  [ "$1" = . ] || configuration+=(-DWEIGHTMESH_WERROR=OFF)
  cmake --preset release -DWEIGHTMESH_BUILD_TESTS=ON "${configuration[@]}" >/dev/null &&
    cmake --build "$build" --target "${targets[@]}"
)
build_benchmarks . || exit 1

rows=$(mktemp -d)
trap 'rm -rf "$rows"' EXIT
failed=()
json=${json:-$build/bench.json}

# measure_with_pytorch ROOT SCRIPT OPTION...: CUDA runs on a GPU if there is one, else on the driver's double.
# Only the double counts calls.
measure_with_pytorch() (
  script=tests/bench/pytorch/$2.py
  cd "$1" && [ -f "$script" ] || exit 0
  left_out() { echo "$script: left out, because $1"; exit 0; }
  python=("$pytorch")
  if [[ "$2" = gpu_counts || ("$2" = host_copies && -z "$gpu") ]]; then
    grep -q gpu_double_runtime "$build/build.ninja" || left_out "the driver's double needs CUDA 13"
    cmake --build "$build" --target gpu_double_runtime >/dev/null || exit 1
    python=(tests/gpu_double/with_pytorch.sh "$build" "$pytorch")
  fi
  WEIGHTMESH_BUILD=$PWD/$build "${python[@]}" -B "$script" "${@:3}"
)

# measure ROOT BENCHMARK FILE: appends the rows of the tree at ROOT to FILE, if it has the benchmark.
measure() {
  local options=(--only "$only" --json "$3")
  if [ "$2" = model_bench ]; then
    # This tree's script measures both revisions. The other revision may be unable to do a row.
    [ "$1" = . ] || options+=(--failures "$rows/failures")
    "$pytorch" -B tests/bench/links/model_bench.py --checkout "$1" --build "$1/$build" "${options[@]}"
  elif [ -f "tests/bench/pytorch/$2.py" ]; then
    measure_with_pytorch "$1" "$2" "${options[@]}"
  elif [ "$1" = . ] || [ -x "$1/$build/bin/$2" ]; then
    (cd "$1" && "$build/bin/$2" "${options[@]}")
  fi
}

if [ -n "$against" ]; then
  other=build/against/${commit:0:12}
  [ -e "$other/.git" ] || git worktree add --quiet --force --detach "$other" "$commit" || exit 1
  # Without a library that this tree no longer needs, that revision may build, but run slower.
  [ "$install" = no ] || "$other/deploy/install_packages.sh" || exit 1
  build_benchmarks "$other" || exit 1
  for benchmark in "${benchmarks[@]}"; do
    for ((turn = 1; turn <= turns; ++turn)); do
      printf '%s: turn %d of %d\n' "$benchmark" "$turn" "$turns" >&2
      for side in old new; do
        root=.
        if [ "$side" = old ]; then root=$other; fi
        measure "$root" "$benchmark" "$rows/$side.$turn" >>"$rows/log" || failed+=("$side $benchmark")
      done
    done
  done
  tests/bench/compare.py "$rows" --revision "$against" --json "$json"
  worse=$?
  [ "${#failed[@]}" -eq 0 ] || { cat "$rows/log"; printf 'FAILED: %s\n' "${failed[*]}"; exit 1; }
  exit "$worse"
fi

printf '\n%-28s %10s %-8s %-10s %-7s %s\n' row figure unit bar '' measured
for benchmark in "${benchmarks[@]}"; do
  measure . "$benchmark" "$rows/new" || failed+=("$benchmark")
done
touch "$rows/new"
{ printf '[\n'; sed '$!s/$/,/' "$rows/new"; printf ']\n'; } >"$json"

count=$(wc -l <"$rows/new")
[ "$count" -gt 0 ] || [ "${#failed[@]}" -gt 0 ] ||
  usage_error "no row's name begins with '$only', or none could be measured here"
printf '\n%d rows, of which %d miss their bar; %s\n' \
  "$count" "$(grep -c '"holds": false' "$rows/new")" "$json"
[ "${#failed[@]}" -eq 0 ] || { printf 'FAILED: %s\n' "${failed[*]}"; exit 1; }
