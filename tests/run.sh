#!/usr/bin/env bash
# Installs packages, builds, and runs the tests.
#
# Usage: tests/run.sh [OPTION]...
#   --all                   every check that there is, as CI does: see below
#   --minutes N             with --all: compile no further check after so many minutes. The release and its
#                           tests always run. The summary names the checks that were left out
#   --no-install            do not install packages
#   --preset NAME           build and test that preset (dev release debug clang asan tsan fuzz)
#                           instead of release
#   --label LABEL           only tests with this label (core, transport, process, house, ...)
#   --gpu                   only the tests and benchmarks for GPUs, on a real one: needs the CUDA Toolkit
#                           and a driver (tests/gpu_double/README.md)
#   --fuzz SECONDS          run only the fuzz targets, each for this long (tests/fuzz/README.md)
#   --fuzz-target NAME      with --fuzz: run only this target
#   --repeat-bit-identity   run only the bit-identity test, 20 times
#   --jobs N                compile and test N at a time (default: the number of cores)
#   -h, --help              this text
#
# Without options it builds a release of everything and runs its tests, except those with the label
# chaos, which kill and pause processes for minutes. --all adds:
#   - the tests with the label chaos
#   - clang-format on every file
#   - the Kubernetes manifests against the schemas of current versions
#   - the core with clang, its lock annotations and clang-tidy
#   - nearly everything under AddressSanitizer and UBSan
#   - everything with threads under ThreadSanitizer
#   - every fuzz target for 30 s
#   - snapshots in GPU memory that move between daemons, where the CUDA Toolkit is installed
# Exit status: 0 all passed, 1 a step failed, 2 usage.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit 1

usage_error() { printf 'tests/run.sh: %s; see --help\n' "$1" >&2; exit 2; }

install=yes
all=no
preset=
label=
repeat_bit_identity=no
fuzz_seconds=
fuzz_target=
gpu=no
minutes=
jobs=$(nproc)
while [ $# -gt 0 ]; do
  case "$1" in
    --no-install) install=no ;;
    --all) all=yes ;;
    --repeat-bit-identity) repeat_bit_identity=yes ;;
    --gpu) gpu=yes ;;
    --preset|--label|--jobs|--minutes|--fuzz|--fuzz-target)
      [ $# -ge 2 ] || usage_error "$1 needs a value"
      case "$1" in
        --preset) preset=$2 ;;
        --label) label=$2 ;;
        --jobs) jobs=$2 ;;
        --minutes) minutes=$2 ;;
        --fuzz) fuzz_seconds=$2 ;;
        --fuzz-target) fuzz_target=$2 ;;
      esac
      shift ;;
    -h|--help) sed -n '2,/^set /{/^#/!q;s/^# \{0,1\}//p}' tests/run.sh; exit 0 ;;
    *) usage_error "unknown option '$1'" ;;
  esac
  shift
done
case "$preset" in
  ""|dev|release|debug|clang|asan|tsan|fuzz) ;;
  *) usage_error "no preset '$preset'" ;;
esac
if [ "$gpu" = yes ] && [ "$all$preset$label$fuzz_seconds" != no ]; then
  usage_error "--gpu runs its own selection; give it without --all, --preset, --label and --fuzz"
fi
if [ "$all" = yes ] && [ -n "$preset$label$fuzz_seconds" ]; then
  usage_error "--all runs everything; give it without --preset, --label and --fuzz"
fi
[[ "$jobs" =~ ^[1-9][0-9]*$ ]] || usage_error "--jobs needs a number, not '$jobs'"
[[ "$minutes" =~ ^([1-9][0-9]*)?$ ]] || usage_error "--minutes needs a number, not '$minutes'"
[ -z "$minutes" ] || [ "$all" = yes ] || usage_error "--minutes needs --all"
[[ "$fuzz_seconds" =~ ^([1-9][0-9]*)?$ ]] || usage_error "--fuzz needs seconds, not '$fuzz_seconds'"
[ -z "$fuzz_target" ] || [ -n "$fuzz_seconds" ] || usage_error "--fuzz-target needs --fuzz"
[ -d "tests/fuzz/corpus/$fuzz_target" ] ||
  usage_error "no fuzz target '$fuzz_target' among: $(ls tests/fuzz/corpus | tr '\n' ' ')"

export PATH=$PWD/build/prometheus/usr/bin:$PATH
export NINJA_STATUS='[%f/%t %es] '
started=$SECONDS
steps=()
failed=()
unfinished=()
compiles_until=  # in $SECONDS; empty: no limit

# step NAME COMMAND...: runs the command under a heading, and records its time and whether it failed.
step() {
  local name=$1 before=$SECONDS result=passed
  shift
  printf '\n=== %s\n' "$name"
  out_of_time=no
  if ! "$@"; then
    result=FAILED
    if [ "$out_of_time" = yes ]; then result="NOT RUN"; unfinished+=("$name"); else failed+=("$name"); fi
  fi
  steps+=("$(printf '%-7s %5d s  %s' "$result" $((SECONDS - before)) "$name")")
  printf '=== %s: %s, %d s\n' "$name" "$result" $((SECONDS - before))
  [ "$result" = passed ]
}

# sources FOLDERS PATTERN...: paths of all files in the folders whose names match a pattern.
sources() {
  local root=$1 expression=()
  shift
  for pattern in "$@"; do expression+=(-o -name "$pattern"); done
  # shellcheck disable=SC2086 # several folders
  find $root -type f \( "${expression[@]:1}" \) | LC_ALL=C sort
}

install_packages() {
  local sections=("build and run" "test")
  if [ "$all" = yes ] || [ -n "$fuzz_seconds" ] || [[ "$preset" =~ ^(clang|fuzz)$ ]]; then
    sections+=("every check" paper)
  fi
  deploy/install_packages.sh "${sections[@]}" && { [ "$all" = no ] || unpack_promtool; }
}

# promtool checks metrics and alerts. Its package is not installed, because that would start a server.
unpack_promtool() {
  ! command -v promtool >/dev/null || return 0
  mkdir -p build/prometheus &&
    (cd build/prometheus && apt-get -qq download prometheus && dpkg-deb -x prometheus_*.deb .) ||
    echo "left out: the tests that need promtool, because apt could not download Debian's prometheus"
}

check_format() {
  local told wrong
  told=$(sources "proto daemon client cuda deploy tests" \
           '*.cc' '*.h' '*.hpp' '*.c' '*.cu' '*.js' '*.proto' |
         xargs -d '\n' clang-format --dry-run -Werror 2>&1) && return
  mapfile -t wrong < <(sed -n 's/^\([^:]*\):[0-9]*:[0-9]*: error: .*/\1/p' <<<"$told" |
                       LC_ALL=C sort -u)
  [ "${#wrong[@]}" -gt 0 ] || { printf '%s\n' "$told"; return 1; }
  printf 'Not formatted as .clang-format says; run: clang-format -i'
  printf ' \\\n  %s' "${wrong[@]}"
  printf '\n'
  return 1
}

# compile ARGUMENT...: cmake --build, within the time that is left. The compiler cache keeps what it has done.
compile() {
  local command=(cmake --build "$@" --parallel "$jobs") status=124
  [ -n "$compiles_until" ] || { "${command[@]}"; return; }
  if [ "$SECONDS" -lt "$compiles_until" ]; then
    timeout $((compiles_until - SECONDS)) "${command[@]}"
    status=$?
  fi
  [ "$status" -ne 124 ] || out_of_time=yes
  return "$status"
}

# build PRESET [TARGET]
build() {
  cmake --preset "$1" -DWEIGHTMESH_BUILD_TESTS=ON >/dev/null &&
    compile --preset "$1" ${2:+--target "$2"}
}

run_tests() {
  local name=$1 prefix=() options=(--test-dir "build/$1" --output-on-failure --no-tests=error "${@:2}")
  [ -z "$label" ] || options+=(-L "^$label\$")
  # ThreadSanitizer of g++ 12 fails with the larger address randomisation of newer kernels.
  if [ "$name" = tsan ] && setarch -R true 2>/dev/null; then prefix=(setarch -R); fi
  "${prefix[@]}" ctest "${options[@]}" --parallel "$jobs"
}

# fuzz_one NAME SECONDS: starts with the corpus in the sources and the finds of earlier runs. Writes new
# inputs, the log and crashes to build/fuzz, and nothing into the sources.
fuzz_one() {
  local name=$1 seconds=$2 work=build/fuzz
  mkdir -p "$work/corpus/$name" "$work/crashes"
  local inputs=("$work/corpus/$name" "tests/fuzz/corpus/$name") log=$work/$name.log
  [ ! -d "tests/fuzz/regressions/$name" ] || inputs+=("tests/fuzz/regressions/$name")
  if "$work/bin/fuzz_$name" -max_total_time="$seconds" -timeout=25 -rss_limit_mb=2048 \
       -max_len=4096 -artifact_prefix="$work/crashes/$name-" "${inputs[@]}" >"$log" 2>&1; then
    printf '%-15s %s\n' "$name" "$(grep -E '^#[0-9]+.*DONE' "$log")"
  else
    tail -n 60 "$log"
    printf '%s: FAILED; the whole log is %s; tests/fuzz/README.md says what to do\n' "$name" "$log"
    return 1
  fi
}

fuzz() {
  export -f fuzz_one
  { [ -n "$fuzz_target" ] && echo "$fuzz_target" || ls tests/fuzz/corpus; } |
    xargs -P "$jobs" -I NAME bash -c "fuzz_one NAME $1"
}

print_summary() {
  printf '\n'
  printf '%s\n' "${steps[@]}"
  printf 'tests/run.sh: %d s in all; ' $((SECONDS - started))
  local list others=
  if [ "${#unfinished[@]}" -gt 0 ]; then
    printf -v list '%s; ' "${unfinished[@]}"
    printf 'NOT RUN for lack of time, with their tests: %s' "$list"
    others="other "
  fi
  if [ "${#failed[@]}" -eq 0 ]; then
    echo "every ${others}step passed"
    exit 0
  fi
  printf -v list '%s, ' "${failed[@]}"
  echo "FAILED: ${list%, }"
  exit 1
}

if [ "$install" = yes ]; then
  step "packages" install_packages || print_summary
fi

if [ "$repeat_bit_identity" = yes ]; then
  export WEIGHTMESH_BIT_IDENTITY_REPEATS=20
  label=bit_identity
fi

if [ -n "$fuzz_seconds" ]; then
  step "build: fuzz" build fuzz && step "fuzz: $fuzz_seconds s each" fuzz "$fuzz_seconds"
  print_summary
fi

# Snapshots on GPUs that move between daemons. The UCX of Debian cannot move GPU memory, so this builds the
# daemon with that of PyPI. It needs no GPU, because the tests bring a double of the driver.
test_ucx_with_cuda() {
  local ucx=$PWD/build/ucx tests=(runtime_gpu_ucx_test process_gpu_snapshots_test)
  grep -q '^WEIGHTMESH_HAS_CUDA:INTERNAL=ON' build/release/CMakeCache.txt ||
    { echo "left out: there is no CUDA Toolkit"; return 0; }
  [ -d "$ucx/libucx" ] ||
    python3 -m pip install --quiet --no-deps --target "$ucx" libucx-cu12==1.22.0 || return 1
  cmake --preset release -B build/release-ucx -DWEIGHTMESH_BUILD_TESTS=ON \
        -Ducx_DIR="$ucx/libucx/lib/cmake/ucx" >/dev/null &&
    compile build/release-ucx --target "${tests[@]}" &&
    ctest --test-dir build/release-ucx --output-on-failure --no-tests=error -R "^($(IFS='|'; echo "${tests[*]}"))\$"
}

# In a build folder of its own, because there the tests do not find the double of the driver.
build_for_gpu() {
  cmake --preset release -B build/gpu -DWEIGHTMESH_BUILD_TESTS=ON -DWEIGHTMESH_CUDA=ON \
        -DWEIGHTMESH_TEST_ON_GPU=ON >/dev/null &&
    cmake --build build/gpu --parallel "$jobs"
}
if [ "$gpu" = yes ]; then
  step "build: gpu" build_for_gpu &&
    step "tests: gpu" ctest --test-dir build/gpu --output-on-failure --no-tests=error -L '^(gpu|bit_identity)$' &&
    step "benchmarks: gpu" build/gpu/bin/gpu_bench
  print_summary
fi

if [ "$all" = no ]; then
  left_out=()
  [ -n "$preset$label" ] || left_out=(-LE '^chaos$')
  preset=${preset:-release}
  step "build: $preset" build "$preset" &&
    step "tests: $preset" run_tests "$preset" "${left_out[@]}"
  print_summary
fi

# Each step finds faults that the others do not:
#   clang    warnings of another compiler, and locks that are not held (-Wthread-safety)
#   asan     wrong memory accesses, leaks, undefined behaviour and failed assertions, also in the daemons and
#            trainers of the process tests. A debug build would find nothing more; its preset is for debuggers.
#            These tests are left out, because they take long and run the same code as others: the long tests
#            of the simulator, process tests of many rounds, the leak tests, and network namespaces. The
#            bit-identity test runs once.
#   tsan     races in core, runtime, transports with UCX, client and control plane
#   fuzz     faults with hostile input
#   release  faults in the build that users run, its time limits, and the rules in tests/house; then, with a UCX
#            that has CUDA, what happens to snapshots on GPUs between daemons
step "clang-format" check_format
step "Kubernetes manifests" tests/kubernetes/check.sh
step "build: release" build release && step "tests: release" run_tests release
[ -z "$minutes" ] || compiles_until=$((started + 60 * minutes))
step "build: clang, core" build clang && step "tests: clang, core" run_tests clang -LE '^sim$' -E '^(client_rejoin|runtime_race)_test$'
step "clang-tidy: daemon/core, daemon/mem" build clang tidy
step "build: asan" build asan &&
  WEIGHTMESH_BIT_IDENTITY_REPEATS=${WEIGHTMESH_BIT_IDENTITY_REPEATS:-1} step "tests: asan" run_tests asan \
    -LE '^(bench|netns)$' \
    -E '^(sim_(agreement|async|contraction|draining|failures|founding|lockstep|overlap|partition|promises|swarm|swim)|process_(async|contraction|lossless|mean|overlap)|process_leak_.*)_test$'
step "build: tsan" build tsan && step "tests: tsan" run_tests tsan
step "build: fuzz" build fuzz && step "fuzz: 30 s each" fuzz 30
step "tests: release, UCX with CUDA" test_ucx_with_cuda
print_summary
