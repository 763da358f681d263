#!/usr/bin/env bash
# Runs a command whose PyTorch gets two GPUs of the double in BUILD.
#
# Usage: tests/gpu_double/with_pytorch.sh BUILD COMMAND...
set -eu
double=$(realpath -e "$1/gpu_double")
export LD_LIBRARY_PATH=$double${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH} LD_PRELOAD=$double/libgpu_double_runtime.so
# PyTorch's caches never free their memory, so the report of leaks is dropped.
WEIGHTMESH_GPU_DOUBLE_DEVICES=2 WEIGHTMESH_GPU_DOUBLE_REPORT=/dev/null exec "${@:2}"
