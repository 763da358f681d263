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
      - name: Run the gate on Debian 12, with the right to make network namespaces
        run: >-
          docker run --rm --init --privileged --shm-size 4g --env CI --volume "$PWD:/src:ro"
          buildpack-deps:bookworm-scm sh -c 'cp -r /src /weightmesh && /weightmesh/.ci/run'
