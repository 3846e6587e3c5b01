name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: make ${{ matrix.tier }}
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        tier: [quick, test, ci]
    env:
      PIP_FIND_LINKS: https://download.pytorch.org/whl/cpu/torch/ # The default build of torch brings gigabytes of CUDA.
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The tests run earlier releases from the history.
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: constraints.txt
      - uses: mamba-org/setup-micromamba@v2 # .ci/lint installs its linters with it.
        with:
          init-shell: none
      - run: make --jobs ${{ matrix.tier }}

  windows:
    name: install and smoke tests on Windows
    runs-on: windows-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: powershell -ExecutionPolicy Bypass -File install.ps1 -Yes
      - name: Install llama.cpp's archive, whose failure the installer forgives
        run: '& "$HOME\.local\bin\dsd" setup --no-wheel --yes'
      - name: Run the smoke tests
        env:
          SMOKE_NEEDS_LOCKED_RELEASE: "1"
        run: |
          $env:PATH += ";$HOME\.local\bin"
          $python = "$env:LOCALAPPDATA\Programs\dsd\env\Scripts\python.exe"
          uv pip install --python $python --constraints constraints.txt pytest
          $env:DSD_LLAMA_LIBRARY = & $python -c 'from dsd_engine.llama_cpp.native import library; print(library.find())'
          & $python -m pytest tests/faults/windows/smoke

  arm:
    name: install and smoke tests on Arm64
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 30
    env:
      SMOKE_NEEDS_LOCKED_RELEASE: "1"
    steps:
      - uses: actions/checkout@v4
      - run: sh install.sh --yes
      - name: Install llama.cpp's archive, whose failure the installer forgives
        run: ~/.local/bin/dsd setup --no-wheel --yes
      - name: Run the smoke tests
        run: |
          export PATH="$PATH:$HOME/.local/bin"
          python="$HOME/.local/lib/dsd/env/bin/python"
          uv pip install --python "$python" --constraints constraints.txt pytest
          DSD_LLAMA_LIBRARY=$("$python" -c 'from dsd_engine.llama_cpp.native import library; print(library.find())')
          export DSD_LLAMA_LIBRARY
          "$python" -m pytest tests/faults/windows/smoke

  macos:
    name: lint, install and smoke tests on macOS
    runs-on: macos-latest
    timeout-minutes: 30
    env:
      DSD_DEVICE: cpu # The runners' GPU is virtual.
      SMOKE_NEEDS_LOCKED_RELEASE: "1"
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2 # .ci/lint installs its linters with it.
        with:
          init-shell: none
      - run: make lint
      - run: sh install.sh --yes
      - name: Run the smoke tests
        run: |
          export PATH="$PATH:$HOME/.local/bin"
          python="$HOME/.local/lib/dsd/env/bin/python"
          uv pip install --python "$python" --constraints constraints.txt pytest
          # setup installs the archive for macOS only after a self-test on Metal.
          DSD_LLAMA_LIBRARY=$("$python" -m tests.upstream.archives "$RUNNER_TEMP/llama.cpp")
          export DSD_LLAMA_LIBRARY
          "$python" -m pytest tests/faults/windows/smoke

  metal:
    name: self-test on virtual Metal (optional)
    runs-on: macos-latest
    timeout-minutes: 30
    continue-on-error: true # The runners' GPU lacks many kernels, so a pass shows only that the build loads and takes DSD's hooks.
    steps:
      - uses: actions/checkout@v4
      - run: sh install.sh --yes
      - run: ~/.local/bin/dsd setup --backend metal --no-wheel --yes

  docker:
    name: docker compose up
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: docker compose up --build --wait --wait-timeout 600 # The gateway is healthy once the swarm has generated a token.
      - if: failure()
        run: docker compose logs
