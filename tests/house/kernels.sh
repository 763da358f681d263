#!/usr/bin/env bash
# Checks what the compiler says about the kernels for GPUs: no kernel keeps registers in memory
# (spills) or has a stack frame, and those that move weights do so 16 bytes at a time.
#
# Usage: kernels.sh ROOT NVCC
set -euo pipefail
cd "$1"
nvcc=$2
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
bad=0
complain() { printf '%s\n' "$1"; bad=$((bad + 1)); }

"$nvcc" -std=c++17 -I. -cubin -arch=sm_90 --resource-usage --keep --keep-dir "$work" -o "$work/cubin" \
  cuda/kernels/kernels.cu 2>"$work/report"
sed -n "s/.*entry function '\(.*\)' for.*/\1/p; s/.*\(Used .* registers\).*/  \1/p; s/^ *\([0-9].*spill loads\)/  \1/p" \
  "$work/report"
kernels=$(grep -c "entry function" "$work/report")
[ "$kernels" -ge 7 ] || complain "the compiler reports $kernels kernels, not 7 or more"
grep -q " 0 bytes spill stores, 0 bytes spill loads" "$work/report" || complain "there is no report on spills"
! grep "spill" "$work/report" | grep -qv " 0 bytes spill stores, 0 bytes spill loads" ||
  complain "a kernel spills registers"
# The driver allocates stacks at the launch, when the trainer may have filled the GPU.
[ "$(grep -c " 0 bytes stack frame" "$work/report")" -eq "$kernels" ] || complain "a kernel has a stack frame"

# The vector loads and stores in the assembly of each kernel.
for kernel in publish_fp32 publish_bf16 publish_int8 mix_fp32 mix_bf16 mix_int8 find_non_finite; do
  loads=$(sed -n "/entry weightmesh_$kernel(/,/^}/p" "$work"/*.ptx | grep -c 'ld\.global\.cs\.v4' || true)
  [ "$loads" -gt 0 ] || complain "weightmesh_$kernel has no 16-byte loads"
done
echo "$kernels kernels, $bad complaints"
[ "$bad" -eq 0 ]
