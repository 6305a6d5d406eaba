# Tests every change, runs all tests every night, and publishes a tag. `docs/releasing.md` describes the commands.
name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

concurrency:
  # The nightly run has its own group, so that a push neither waits for that run nor replaces it.
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # In a container, the checkout belongs to another user.
  GIT_CONFIG_COUNT: 1
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"

jobs:
  test:
    if: github.event_name != 'schedule' && github.ref_type != 'tag'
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
          go-version-file: tests/porcupine/go.mod
          cache: false
      - &micromamba
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - &node
        uses: actions/setup-node@v4
        with:
          node-version: 26
      # No job of a tag reads a cache: code from a cache could replace the files that the same run publishes.
      - &cache
        if: github.ref_type != 'tag'
        uses: Swatinem/rust-cache@v2
        with:
          cache-directories: .meridian/tools
          key: ${{ hashFiles('xtask/src/setup.rs', '.python-version') }}
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: cargo xtask test

  test-all:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container: *debian
    steps:
      - *checkout
      - *go
      - *micromamba
      - &java
        uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
      - &maven
        name: Install Maven
        env:
          VERSION: 3.10.3
        run: |
          curl --fail --silent --show-error --output /tmp/maven.tar.gz \
              "https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/$VERSION/apache-maven-$VERSION-bin.tar.gz"
          tar --extract --file /tmp/maven.tar.gz --directory /opt
          echo "/opt/apache-maven-$VERSION/bin" >>"$GITHUB_PATH"
      - *node
      - *cache
      - run: cargo xtask test-all

  macos:
    if: github.event_name != 'schedule'
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - *checkout
      - *cache
      - run: cargo xtask lint macos

  test-release:
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container: *debian
    steps:
      - *checkout
      - *go
      - *micromamba
      - *java
      - *maven
      - *node
      - run: cargo xtask test-release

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

  test-dist:
    needs: dist
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container: *debian
    steps:
      - *checkout
      - *go
      - *micromamba
      - *java
      - *maven
      - *node
      - &download
        uses: actions/download-artifact@v4
        with: *artifacts
      - name: Install the programs that docs/releasing.md lists
        env:
          DEBIAN_FRONTEND: noninteractive
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends \
              curl jq openssl mmdebstrap systemd-container skopeo umoci dnsmasq-base qemu-user-static nftables \
              containerd runc containernetworking-plugins iptables \
              patroni python3-etcd python3-idna postgresql
          # The test of the chart installs Kubernetes, and the test of the API server example runs after it.
          echo "$PWD/.meridian/tools/kubernetes/bin" >>"$GITHUB_PATH"
      - run: cargo xtask setup
      - run: cargo xtask test-dist

  publish:
    needs: [test-release, macos, dist, test-dist]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
      id-token: write
    steps:
      - *checkout
      - *micromamba
      - *download
      - run: cargo xtask publish
        env:
          GH_TOKEN: ${{ github.token }}
