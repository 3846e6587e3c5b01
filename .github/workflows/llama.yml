name: llama

on:
  schedule:
    - cron: "29 4 * * 1"
  workflow_dispatch:
    inputs:
      tag:
        description: The release of llama.cpp. The default is its latest build.

permissions:
  contents: read

jobs:
  llama:
    name: make llama
    runs-on: ubuntu-latest
    timeout-minutes: 60
    env:
      GH_TOKEN: ${{ github.token }}
      PIP_FIND_LINKS: https://download.pytorch.org/whl/cpu/torch/ # The default build of torch brings gigabytes of CUDA.
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: constraints.txt
      - name: Install the compiler of the emulated CUDA card
        run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends clang-19
      - name: Check what the release breaks
        env:
          TAG: ${{ inputs.tag }}
        run: |
          latest=$(gh api repos/ggml-org/llama.cpp/releases --jq 'first(.[].tag_name | select(test("^b[0-9]+$")))')
          make llama TAG="${TAG:-$latest}"
      - uses: actions/upload-artifact@v4
        with:
          name: release-lock
          path: dsd_engine/llama_cpp/native/release_lock.json
