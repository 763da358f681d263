# Runs the gate that tests/README.md describes.
name: tests
on:
  pull_request:
  push:
    branches: [main]
  workflow_call:
permissions:
  contents: read
jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Make room for PyTorch and three builds
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - name: Fetch nvcc and the CUDA headers, for the tests on the mock driver
        run: python3 -m pip install --target "$RUNNER_TEMP/cuda" 'cuda-toolkit[nvcc,cudart,cccl,crt,nvvm]==13.0.2'
      - name: Run the gate on Debian 12, with the right to make network namespaces
        run: >-
          docker run --rm --init --privileged --shm-size 4g --env CI --env NVCC_CCBIN=/usr/bin/g++ --volume "$PWD:/src:ro"
          --volume "$RUNNER_TEMP/cuda/nvidia/cu13:/usr/local/cuda:ro" buildpack-deps:bookworm-scm
          sh -c 'cp -r /src /weightmesh && cd /weightmesh && deploy/install_packages.sh toolchain &&
          deploy/install_toolchain.sh && .ci/run && grep HAS_CUDA:INTERNAL=ON build/release/CMakeCache.txt'
