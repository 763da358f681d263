# Builds the wheels, and trains with them. For a tag vVERSION it publishes those files, once the gate has passed.
# deploy/docs/wheels.md says what PyPI needs to know first.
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
        wheel: [package, daemon]
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag names the version in CMakeLists.txt
        if: github.ref_type == 'tag'
        run: grep -F "project(weightmesh VERSION ${GITHUB_REF_NAME#v} " CMakeLists.txt
      - name: Name the repository on the wheels' pages
        run: sed -i "/^requires-python/a urls.Repository = '$GITHUB_SERVER_URL/$GITHUB_REPOSITORY'" {client/python,deploy/wheel}/pyproject.toml
      - run: deploy/wheel/build.sh ${{ matrix.wheel }}
      - uses: actions/upload-artifact@v4
        with:
          name: release-${{ matrix.wheel }}-${{ runner.arch }}
          path: build/wheels/*.whl
          if-no-files-found: error
  train:
    needs: build
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Make room for PyTorch
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - uses: actions/download-artifact@v4
        with:
          pattern: release-*
          path: dist
          merge-multiple: true
      - run: tests/wheel/installed.sh --wheels dist
  # PyPI takes one pending publisher for each environment, so each name has a job of its own. The daemon comes first,
  # because weightmesh[daemon] needs it.
  publish-daemon:
    if: github.event_name == 'push'
    needs: [tests, train]
    runs-on: ubuntu-24.04
    environment: pypi-daemon
    permissions:
      id-token: write  # PyPI's trusted publishing needs no stored secret
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: release-daemon-*
          merge-multiple: true
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1
  publish-package:
    needs: publish-daemon
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: release-package-*
          merge-multiple: true
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1
