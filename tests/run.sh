#!/usr/bin/env bash
# Installs packages, builds, and runs the tests.
#
# Usage: tests/run.sh [OPTION]...
#   --ci                    the gate of CI: the steps lint, manifests and release. A skipped test
#                           fails, unless tests/gate/allowed_skips.txt names it
#   --all                   every check that there is: the gate, and the steps whole-asan, whole-tsan, wheels, long,
#                           new-seeds, bare-wheels, clang, fuzz, old-pytorch, old-transformers, slurm, rdma,
#                           kubelet, arm and debian-13. The steps asan and tsan are quicker parts of the whole ones
#   --step NAME             only this step, as strict as in CI; may be given several times
#   --quick                 the quick tests, as without options
#   --no-install            do not install packages
#   --preset NAME           build and test that preset (dev release debug clang asan tsan fuzz)
#                           instead of release, with the tests of CI
#   --label LABEL           only tests with this label, of any tier (core, transport, process, house, ...)
#   --gpu                   only the tests and benchmarks for GPUs, on a real one: needs the CUDA Toolkit
#                           and a driver, and ends with a report to send us (tests/README.md)
#   --rdma                  only the step rdma: software RDMA and two releases of UCX in virtual machines
#                           (tests/rdma/README.md)
#   --fuzz SECONDS          run only the fuzz targets, each for this long (tests/fuzz/README.md)
#   --fuzz-target NAME      with --fuzz: run only this target
#   --repeat-bit-identity   run only the bit-identity test, 20 times
#   --jobs N                compile and test N at a time (default: the number of cores)
#   -h, --help              this text
#
# Without options it runs the quick tests, which need neither root nor PyTorch. tests/README.md has the tiers.
# Exit status: 0 all passed, 1 a step failed, 2 usage.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit 1

usage_error() { printf 'tests/run.sh: %s; see --help\n' "$1" >&2; exit 2; }

gate=(manifests release lint)
everything=(lint manifests release long new-seeds wheels bare-wheels clang whole-asan whole-tsan fuzz old-pytorch
            old-transformers slurm rdma kubelet arm debian-13)

install=yes
all=no
ci=no
chosen=()
preset=
label=
repeat_bit_identity=no
fuzz_seconds=
fuzz_target=
gpu=no
jobs=$(nproc)
while [ $# -gt 0 ]; do
  case "$1" in
    --no-install) install=no ;;
    --all) all=yes ;;
    --ci) ci=yes ;;
    --quick) ;;
    --repeat-bit-identity) repeat_bit_identity=yes ;;
    --gpu) gpu=yes ;;
    --rdma) chosen+=(rdma); ci=yes ;;
    --step|--preset|--label|--jobs|--fuzz|--fuzz-target)
      [ $# -ge 2 ] || usage_error "$1 needs a value"
      case "$1" in
        --step) chosen+=("$2"); ci=yes ;;
        --preset) preset=$2 ;;
        --label) label=$2 ;;
        --jobs) jobs=$2 ;;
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
for name in "${chosen[@]}"; do
  grep -qxF -- "$name" <<<"$(printf '%s\n' asan tsan "${everything[@]}")" ||
    usage_error "no step '$name' among: asan tsan ${everything[*]}"
done
if [ "$all" = yes ]; then
  [ "${#chosen[@]}" -eq 0 ] || usage_error "--all runs every step; give it without --step"
  chosen=("${everything[@]}")
elif [ "$ci" = yes ] && [ "${#chosen[@]}" -eq 0 ]; then
  chosen=("${gate[@]}")
fi
if [ "$gpu" = yes ] && [ -n "${chosen[*]}$preset$label$fuzz_seconds" ]; then
  usage_error "--gpu runs its own selection; give it without --all, --ci, --step, --preset, --label and --fuzz"
fi
if [ -n "${chosen[*]}" ] && [ -n "$preset$label$fuzz_seconds" ]; then
  usage_error "--all, --ci and --step run their own selections; give them without --preset, --label and --fuzz"
fi
[[ "$jobs" =~ ^[1-9][0-9]*$ ]] || usage_error "--jobs needs a number, not '$jobs'"
[[ "$fuzz_seconds" =~ ^([1-9][0-9]*)?$ ]] || usage_error "--fuzz needs seconds, not '$fuzz_seconds'"
[ -z "$fuzz_target" ] || [ -n "$fuzz_seconds" ] || usage_error "--fuzz-target needs --fuzz"
[ -d "tests/fuzz/corpus/$fuzz_target" ] ||
  usage_error "no fuzz target '$fuzz_target' among: $(ls tests/fuzz/corpus | tr '\n' ' ')"

environment=$(tests/python/environment.sh --print)
prometheus=$(dirname "$environment")/prometheus
export PATH=$prometheus/usr/bin:$PATH
export NINJA_STATUS='[%f/%t %es] '
started=$SECONDS
programs=(weightmeshd weightmeshctl weightmesh letter_trainer)
steps=()
summary=()  # the arguments of tests/gate/results.py
checks_passed=0
[ "$ci" = no ] || summary+=(--strict)

# timed NAME COMMAND...: runs the command under a heading, and records its time.
timed() {
  local name=$1 before=$SECONDS result=passed
  shift
  printf '\n=== %s\n' "$name"
  "$@" || result=FAILED
  steps+=("$(printf '%-7s %5d s  %s' "$result" $((SECONDS - before)) "$name")")
  printf '=== %s: %s, %d s\n' "$name" "$result" $((SECONDS - before))
  [ "$result" = passed ]
}

# step NAME COMMAND...: the same, and a failure counts as that of a test.
step() { timed "$@" || { summary+=("--failed=$1"); return 1; }; }

# check NAME COMMAND...: a step that is a test outside CTest.
check() { step "$@" && checks_passed=$((checks_passed + 1)); }

# sources FOLDERS PATTERN...: paths of all files in the folders whose names match a pattern.
sources() {
  local root=$1 expression=()
  shift
  for pattern in "$@"; do expression+=(-o -name "$pattern"); done
  # shellcheck disable=SC2086 # several folders
  find $root -type f \( "${expression[@]:1}" \) | LC_ALL=C sort
}

has_step() { [[ " ${chosen[*]} " =~ \ ($1)\  ]]; }

install_packages() {
  local sections=("build and run" "test")
  has_step 'rdma|kubelet' && sections+=(rdma)
  has_step arm && sections+=(arm)
  has_step slurm && sections+=(slurm)
  has_step kubelet && sections+=(containers)
  has_step 'debian-13|bare-wheels' && sections+=("bare root")
  has_step 'wheels|bare-wheels' && sections+=(wheels)
  if has_step long || [[ "$label" =~ ^(bench|demo|python)$ ]]; then sections+=(paper benchmarks); fi
  [ -z "${chosen[*]}$preset$label$fuzz_seconds" ] || sections+=("every check")
  deploy/install_packages.sh "${sections[@]}" || return 1
  if has_step 'lint|release|long|old-transformers|slurm|kubelet' || [[ "$preset" =~ ^(dev|release)$ ]] ||
     [[ "$gpu" = yes && -z "${WEIGHTMESH_TEST_PYTHON:-}" ]] || [ -n "$label" ]; then
    tests/python/environment.sh &
    # pip keeps one core busy. The step release reports what fails in this build.
    ! has_step release || build release "${programs[@]}" >/dev/null
    wait $! || return 1
  fi
  [ -z "${chosen[*]}$preset$label" ] || unpack_promtool
}

# promtool checks metrics and alerts. Its package is not installed, because that would start a server.
unpack_promtool() (
  ! command -v promtool >/dev/null || exit 0
  mkdir -p "$prometheus" && cd "$prometheus" || exit 1
  # The download fails if apt's lists are missing or old.
  { apt-get -qq download prometheus || { apt-get -qq update && apt-get -qq download prometheus; }; } &&
    dpkg-deb -x prometheus_*.deb . && rm prometheus_*.deb ||
    echo "apt could not download Debian's prometheus, so the tests that need promtool will be skipped"
)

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

configure() {
  cmake --preset "$1" -DWEIGHTMESH_BUILD_TESTS=ON -DWEIGHTMESH_CUDA_ARCHITECTURES=native \
        -DWEIGHTMESH_TEST_PYTHON="${WEIGHTMESH_TEST_PYTHON:-}" >/dev/null
}

# build PRESET [TARGET]...
build() { configure "$1" && cmake --build --preset "$1" --parallel "$jobs" ${2:+--target} "${@:2}"; }

# build_tests PRESET CTEST_OPTION...: builds only what the tests need that the options select.
build_tests() {
  local targets
  configure "$1" || return 1
  mapfile -t targets < <(ctest --test-dir "build/$1" --print-labels "${@:2}" | sed -n 's/^ *builds://p')
  [ "${#targets[@]}" -eq 0 ] || cmake --build --preset "$1" --parallel "$jobs" --target "${targets[@]}"
}

# run_tests BUILD CTEST_OPTION...: runs tests of build/BUILD. $run names the results, if it is set.
run_tests() {
  local name=${run:-$1}
  local results=$PWD/build/$1/$name.xml
  rm -f "$results"
  # Thousands of processes import the package, and none may write bytecode.
  /usr/bin/python3 -m compileall -q client/python/weightmesh
  summary+=("$results")
  # Many tests mostly wait, so more run than there are cores. By default CTest keeps only the first kilobyte of a
  # test's output, and skips come later.
  timed "tests: $name" ctest --test-dir "build/$1" --output-on-failure --no-label-summary \
    --parallel $((jobs + 1)) --output-junit "$results" --test-output-size-passed 100000000 \
    --test-output-size-failed 100000000 "${@:2}"
}

# build_and_test PRESET CTEST_OPTION...
build_and_test() { step "build: $1" build_tests "$@" && run_tests "$@"; }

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
  printf 'tests/run.sh: %d s in all\n' $((SECONDS - started))
  python3 -B tests/gate/results.py --passed "$checks_passed" "${summary[@]}" || exit 1
  exit 0
}

if [ "$install" = yes ]; then
  step "packages" install_packages || exit 1
fi

if [ "$repeat_bit_identity" = yes ]; then
  build_and_test release -R '^process_bit_identity_test$' --repeat until-fail:20
  print_summary
fi

if [ -n "$fuzz_seconds" ]; then
  step "build: fuzz" build fuzz && check "fuzz: $fuzz_seconds s each" fuzz "$fuzz_seconds"
  print_summary
fi

# In a build folder of its own, because there the tests do not find the double of the driver.
build_for_gpu() {
  cmake --preset release -B build/gpu -DWEIGHTMESH_BUILD_TESTS=ON -DWEIGHTMESH_CUDA=ON -DWEIGHTMESH_TEST_ON_GPU=ON \
        -DWEIGHTMESH_CUDA_ARCHITECTURES=native -DWEIGHTMESH_TEST_PYTHON="$python" >/dev/null &&
    { ctest --test-dir build/gpu --print-labels -L '^gpu$' && ctest --test-dir build/gpu --print-labels -R "$identity"; } |
      sed -n 's/^ *builds://p' | xargs cmake --build build/gpu --parallel "$jobs" --target
}

# Some tests give their processes only this folder as LD_LIBRARY_PATH, and some machines need that to find the driver.
find_gpu() {
  local driver
  driver=$(python3 -c 'import ctypes; ctypes.CDLL("libcuda.so.1").cuInit(0) or print(open("/proc/self/maps").read())' \
             2>/dev/null | grep -o '/.*/libcuda\.so.*' | tail -n 1) &&
    mkdir -p build/gpu/no_gpu_double && ln -sf "$driver" build/gpu/no_gpu_double/libcuda.so.1 && return
  echo "NVIDIA's driver is missing or finds no GPU: see nvidia-smi. Without a GPU, --label gpu_double runs these tests"
  return 1
}

with_figures() { WEIGHTMESH_BUILD=$PWD/build/gpu "$@" | tee -a build/gpu/figures.txt; }

# It names neither the host nor the user.
print_gpu_report() {
  echo "weightmesh $(git describe --always --dirty 2>/dev/null)"
  echo "$(sed -n 's/^PRETTY_NAME=//p' /etc/os-release | tr -d '"'), $(uname -rm), $(nproc) cores"
  nvidia-smi --query-gpu=name,memory.total,driver_version --format=csv,noheader 2>/dev/null | uniq -c ||
    echo "nvidia-smi is missing or fails"
  PATH=$PATH:/usr/local/cuda/bin nvcc --version 2>/dev/null | grep release || echo "no nvcc"
  "$python" -c 'import torch; print("PyTorch", torch.__version__, "sees", torch.cuda.device_count(), "GPUs")' \
    2>/dev/null || echo "no PyTorch"
  cat build/gpu/figures.txt
  grep -shE '^(FAIL|ERROR): |^\[  FAILED  \] .* ms\)$' build/gpu/*.xml | head -n 20
  print_summary
}

if [ "$gpu" = yes ]; then
  python=$(command -v "${WEIGHTMESH_TEST_PYTHON:-$environment/bin/python}" || command -v python3)
  identity='^process_bit_identity_test$'
  mkdir -p build/gpu && rm -f build/gpu/*.xml && : >build/gpu/figures.txt
  if step "a GPU and its driver" find_gpu && step "build: gpu" build_for_gpu; then
    # Each process on a GPU takes some of its memory, so few tests run at once.
    jobs=1 run_tests gpu -L '^gpu$'
    run=bit_identity run_tests gpu -R "$identity"
    check "benchmarks: kernels" with_figures build/gpu/bin/gpu_bench
    check "benchmarks: host copies" with_figures "$python" -B tests/bench/pytorch/host_copies.py
  fi
  printf '\n=== Please send us this report, whatever it says. It is also in build/gpu/report.txt\n'
  print_gpu_report | tee build/gpu/report.txt
  exit
fi

up_to_ci=(-L '^tier:(quick|ci)$')
up_to_long=(-L '^tier:(quick|ci|long)$')
if [ "${#chosen[@]}" -eq 0 ]; then
  selection=(-L '^tier:quick$')
  [ -z "$preset" ] || selection=("${up_to_ci[@]}")
  [ -z "$label" ] || selection=(-L "^$label\$")
  build_and_test "${preset:-release}" "${selection[@]}"
  print_summary
fi

test_rdma() {
  tests/rdma/download.sh >/dev/null &&
    python3 -B -u -m unittest discover --verbose --start-directory tests/rdma --pattern '*_test.py'
}

# The oldest PyTorch that the package works with, in an environment of its own.
install_old_pytorch() {
  /usr/bin/python3 -m venv "$1" && "$1/bin/pip" install --quiet --no-cache-dir torch==2.6.0 numpy
}

# Each older release lies in a folder of its own, before the environment's packages.
# 5.3 is the first that lets a machine rejoin under --ddp. The environment's packages kernels and datasets are too new
# for the releases that bring their own.
test_old_transformers() {
  local release folder packages
  for release in "transformers[kernels]==5.3" "datasets==4.4.1 transformers==4.57.6"; do
    read -ra packages <<<"$release"
    folder=$(dirname "$environment")/transformers-${release##*==}
    [ -d "$folder" ] || { "$environment/bin/python" -m pip install --quiet --no-cache-dir --upgrade \
                            --target "$folder.new" "${packages[@]}" && mv "$folder.new" "$folder"; } || return 1
    PYTHONPATH=$folder:$PWD/tests/testing:$PWD/tests/python WEIGHTMESH_BUILD=$PWD/build/release \
      "$environment/bin/python" -B -m unittest --verbose integrations.integrations_transformers_test || return 1
  done
}

# The tests of the step asan. Those of real daemons are left to whole-asan, because gRPC is slow to compile.
asan_tests='^(core|mem|client)_.*_test$'
# It leaves out these sweeps, whose code other tests run, too.
sweeps='^client_(calls_staged|course_simulation|outer_rule|same_data_watch|.*_reach)_test$'
# Tests that take long under AddressSanitizer, and run the same code as others.
slow_tests='^sim_(agreement|async|calls|contraction|draining|failures|founding|job|links|lockstep|overlap|partition|'
slow_tests+='promises|shares|standstill|steps|streaming|swarm|swim)_test$'
# The step tsan runs all tests under ThreadSanitizer but these. They are not about threads.
unthreaded_tests='^(house_.*|(core_.*|mem_(arena.*|attach_fields|founding|host_device|schema)|control_(address|bad_input)'
unthreaded_tests+='|control_convert_.*|runtime_(attach_sequences|doctor|journal)|client_(abi|int8|jump_guard|kernels|modulo_wire|piece_map)'
unthreaded_tests+='|client_(calls_staged|course_simulation|same_data_watch|share_reach|snapshot_format|stream_reach|struct_size))_test)$'
# The tests that take a seed from WEIGHTMESH_TEST_SEED.
seeded_tests='^(sim_(calls|collective|global|global_books|global_join|mail|swarm)|python_(ddp_differential|ddp_differential_sweep|launcher_supervisor)|client_handle|control_(bad_input|event_log))_test$'

# Most tests wait for timers and sockets. So the linters begin beside them, and get only the processor time that they
# leave idle. Only if they fail does the step lint run them again, to report why.
work_ahead() {
  [ "${chosen[*]}" = "${gate[*]}" ] || return 0
  # Linux may share the processor between sessions first. Then only the session's own priority counts.
  # shellcheck disable=SC2016 # the inner shell expands these
  setsid chrt --idle 0 bash -c 'echo 19 >/proc/self/autogroup; exec "$@"' - \
    "$environment/bin/python" -B tests/gate/lint.py --jobs "$jobs" &>/dev/null &
  ahead=$!
  trap '[ -z "$ahead" ] || kill -- "-$ahead" 2>/dev/null' EXIT
}

run_linters() {
  local status=1
  [ -z "$ahead" ] || { wait "$ahead"; status=$?; }
  ahead=
  [ "$status" -eq 0 ] || "$environment/bin/python" -B tests/gate/lint.py --jobs "$jobs"
}

ahead=
for name in "${chosen[@]}"; do
  case "$name" in
    lint)
      check "clang-format" check_format
      check "tests: the linter" /usr/bin/python3 -B tests/gate/clang_tidy_test.py
      check "ruff, mypy, clang-tidy" run_linters ;;
    manifests) check "Kubernetes manifests" tests/kubernetes/check.sh ;;
    release)
      step "build: release" build_tests release "${up_to_ci[@]}" && work_ahead && run_tests release "${up_to_ci[@]}" ;;
    long) step "build: release" build release && run=long run_tests release -L '^tier:(long|all)$' -LE '^slurm$' ;;
    new-seeds)
      seed=${WEIGHTMESH_TEST_SEED:-$((RANDOM + 2))}
      echo "To repeat this: WEIGHTMESH_TEST_SEED=$seed tests/run.sh --step new-seeds"
      WEIGHTMESH_TEST_SEED=$seed run=new-seeds build_and_test release -R "$seeded_tests" ;;
    wheels)
      step "build: release" build release "${programs[@]}" &&
        step "build: wheels" deploy/wheel/build.sh &&
        check "wheels: installed" tests/wheel/installed.sh build/release
      check "wheels: actionlint" tests/wheel/workflows.sh ;;
    bare-wheels)
      step "build: wheels" deploy/wheel/build.sh &&
        check "wheels: bare Debian 11 to 13" python3 -B tests/wheel/bare_roots.py build/wheels
      check "the README's lines: bare Debian 11 and 13" python3 -B -u tests/wheel/readme_line.py
      check "wheels: from git" tests/wheel/installed.sh --git ;;
    asan) build_and_test asan-gate -R "$asan_tests" -E "$sweeps" ;;
    tsan) build_and_test tsan -E "$unthreaded_tests" ;;
    whole-asan) build_and_test asan "${up_to_long[@]}" -LE '^netns$' -E "$slow_tests" ;;
    whole-tsan) build_and_test tsan ;;
    clang)
      build_and_test clang -LE '^sim$'
      check "clang-tidy: daemon/core, daemon/mem" build clang all tidy ;;
    fuzz) step "build: fuzz" build fuzz && check "fuzz: 30 s each" fuzz 30 ;;
    old-pytorch)
      old=$(dirname "$environment")/pytorch-2.6
      step "PyTorch 2.6" install_old_pytorch "$old" &&
        WEIGHTMESH_TEST_PYTHON=$old/bin/python run=old-pytorch build_and_test release -L '^python$' "${up_to_long[@]}" ;;
    old-transformers)
      step "build: release" build release "${programs[@]}" && check "tests: older transformers" test_old_transformers ;;
    slurm) run=slurm build_and_test release -L '^slurm$' ;;
    rdma) step "build: release" build release rdma_programs && check "tests: RDMA" test_rdma ;;
    kubelet)
      step "build: release" build release "${programs[@]}" manual_of_weightmeshd manual_of_weightmeshctl &&
        step "build: images" env CONTAINER_TOOL=podman deploy/docker/build.sh --binaries build/release &&
        check "tests: kubelet" /usr/bin/python3 -B -u tests/kubernetes/kubelet_test.py --verbose ;;
    arm)
      step "build: release" build release "${programs[@]}" && step "build: arm" tests/arm/build.sh "$jobs" &&
        check "tests: arm" python3 -B tests/arm/mixed_job_test.py ;;
    debian-13) check "Debian 13" tests/package/debian_13.sh --jobs "$jobs" ;;
  esac
done
print_summary
