# Tests every change, and publishes a tag. `docs/releasing.md` describes the commands.
name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]

permissions:
  contents: read

concurrency:
  group: ${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # In a container, the checkout belongs to another user.
  GIT_CONFIG_COUNT: 1
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests install Debian's packages and create network namespaces.
    container: &debian
      image: rust:1-bookworm
      options: --privileged --init --shm-size 4g
    steps:
      - &checkout
        uses: actions/checkout@v4
        with:
          persist-credentials: false
      - &go
        uses: actions/setup-go@v5
        with:
          go-version: stable
          cache: false
      - &micromamba
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: cargo xtask test

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - *checkout
      - run: cargo xtask lint macos

  # The build runs the code of dependencies, so it has no right to sign or to publish.
  dist:
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container: *debian
    steps:
      - *checkout
      - *go
      - run: cargo xtask dist
      - uses: actions/upload-artifact@v4
        with: &artifacts
          name: artifacts
          path: target/artifacts

  publish:
    needs: [test, macos, dist]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
      id-token: write
    steps:
      - *checkout
      - *micromamba
      - uses: actions/download-artifact@v4
        with: *artifacts
      - run: cargo xtask publish
        env:
          GH_TOKEN: ${{ github.token }}
