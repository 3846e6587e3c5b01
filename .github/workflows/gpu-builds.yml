name: gpu-builds

on:
  schedule:
    - cron: "43 3 * * 1"
  push:
    paths:
      - dsd_engine/llama_cpp/native/installed_build.py
      - dsd_engine/llama_cpp/native/release_lock.json
      - dsd_node/llama_setup/release.py
  workflow_dispatch:

permissions:
  contents: read

jobs:
  archives:
    name: llama.cpp's real archives
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: sh install.sh --yes
      - name: Check that every accepted release has every archive, and that the lock file agrees
        env:
          GH_TOKEN: ${{ github.token }}
        run: ~/.local/lib/dsd/env/bin/python -m tests.upstream.archives
      - name: Install the CPU build, and pass its self-test
        run: ~/.local/bin/dsd-node setup --no-wheel --yes
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Install the Vulkan build, and pass its self-test on Mesa's software driver
        env:
          GGML_VK_VISIBLE_DEVICES: "0" # llama.cpp skips software drivers otherwise.
          GGML_VK_DISABLE_COOPMAT: "1"
          GGML_VK_DISABLE_COOPMAT2: "1"
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends libvulkan1
          micromamba create --yes --prefix "$RUNNER_TEMP/mesa" --channel conda-forge mesa-lavapipe=26.2
          VK_ICD_FILENAMES=$(echo "$RUNNER_TEMP"/mesa/share/vulkan/icd.d/lvp_icd*.json)
          export VK_ICD_FILENAMES
          ~/.local/bin/dsd-node setup --backend vulkan --yes
