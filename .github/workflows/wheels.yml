# Builds the wheels. For a tag vVERSION it publishes them, once the gate has passed.
name: wheels
on:
  push:
    tags: ["v*"]
  workflow_dispatch:
permissions:
  contents: read
jobs:
  tests:
    uses: ./.github/workflows/tests.yml
  build:
    strategy:
      matrix:
        include:
          - {runner: ubuntu-24.04, wheel: package}
          - {runner: ubuntu-24.04, wheel: daemon}
          - {runner: ubuntu-24.04-arm, wheel: package}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag names the version in CMakeLists.txt
        if: github.ref_type == 'tag'
        run: grep -F "project(weightmesh VERSION ${GITHUB_REF_NAME#v} " CMakeLists.txt
      - run: deploy/wheel/build.sh ${{ matrix.wheel }}
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.wheel }}-${{ runner.arch }}
          path: build/wheels/*.whl
          if-no-files-found: error
  publish:
    if: github.event_name == 'push'
    needs: [tests, build]
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      id-token: write  # PyPI's trusted publishing needs no stored secret
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - uses: pypa/gh-action-pypi-publish@release/v1
