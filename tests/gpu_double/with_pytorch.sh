#!/usr/bin/env bash
# Runs a command whose PyTorch sees two mock GPUs, by preloading the mock CUDA libraries from the
# build folder BUILD. With --nccl it sees eight, and gets the mock NCCL.
#
# Usage: tests/gpu_double/with_pytorch.sh BUILD [--nccl] COMMAND...
set -eu
double=$(realpath -e "$1/gpu_double")
shift
preload=$double/libgpu_double_runtime.so gpus=2
if [ "$1" = --nccl ]; then
  preload=$(realpath -e "$double/libgpu_double_nccl.so"):$preload gpus=8
  shift
fi
export LD_LIBRARY_PATH=$double${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH} LD_PRELOAD=$preload
# PyTorch's caches never free their memory, so the report of leaks is dropped.
WEIGHTMESH_GPU_DOUBLE_DEVICES=$gpus WEIGHTMESH_GPU_DOUBLE_REPORT=/dev/null exec "$@"
