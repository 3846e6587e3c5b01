name: faults

on:
  schedule:
    - cron: "17 2 * * *"
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  faults:
    name: make faults-${{ matrix.group }} SIZE=night
    runs-on: ubuntu-latest
    # The night's twelve weeks of 500 steps take about three hours.
    timeout-minutes: ${{ matrix.group == 'week' && 330 || 120 }}
    strategy:
      fail-fast: false
      matrix:
        group:
          [core, simulation, grammars, sessions, commands, failover, load, audits, gguf, cuda, depth, nat,
           differential, clients, agents, web, openapi, releases, benchmarks, install, windows, home, weights, images, week]
    # Network namespaces and mounts need root. Debian has the packages under the names that tests/faults/README.md gives.
    container:
      image: python:3.11-bookworm
      options: --privileged --init --shm-size 2g
      volumes: # The runner's toolchains that no test uses.
        - /usr/local/lib/android:/unused/android
        - /usr/local/.ghcup:/unused/haskell
        - /usr/share/dotnet:/unused/dotnet
        - /usr/share/swift:/unused/swift
    env:
      PIP_FIND_LINKS: https://download.pytorch.org/whl/cpu/torch/ # The default build of torch brings gigabytes of CUDA.
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The tests run earlier releases from the history.
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install the system packages
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          DEBIAN_FRONTEND=noninteractive apt-get install --yes bubblewrap caddy chromium iproute2 miniupnpd-nftables nftables nginx-light procps tmux
      - name: Free disk space
        if: matrix.group == 'depth' # It needs 30 GB, and a runner promises 14.
        run: find /unused -mindepth 2 -delete && df -h .
      - name: Install Wine
        if: matrix.group == 'windows'
        run: DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends gcc-mingw-w64-x86-64-win32 wine wine64
      - name: Install Vulkan's loader
        if: matrix.group == 'install' || matrix.group == 'gguf'
        run: DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends libvulkan1
      - name: Install the compiler of the emulated CUDA card
        if: matrix.group == 'cuda'
        run: DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends clang-19
      - name: Install the emulator for Arm
        if: matrix.group == 'gguf'
        run: DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends qemu-user
      - name: Install the tools that build the image
        if: matrix.group == 'install'
        run: DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends buildah debootstrap
      - name: Install PowerShell and uv
        if: matrix.group == 'install' || matrix.group == 'clients'
        run: |
          micromamba create --yes --prefix /opt/tools --channel conda-forge powershell uv
          echo /opt/tools/bin >> "$GITHUB_PATH"
      - run: make faults-${{ matrix.group }} SIZE=night
