# Runs the nodes of docker-compose.yml on NVIDIA GPUs. The host needs the NVIDIA Container Toolkit.
#
#   docker compose --file docker-compose.yml --file docker-compose.nvidia.yml up --build
#
# Safetensors models use PyTorch's build for CUDA 13.0. For a driver before 580 or a GPU before Turing, set TORCH_BUILD=cu126.
# GGUF models use the build of llama.cpp that `setup` downloads and tests, in a volume that all nodes share.

x-gpu: &gpu
  build:
    context: .
    args:
      TORCH_BUILD: ${TORCH_BUILD:-cu130}
  deploy:
    resources:
      reservations:
        devices:
          - {driver: nvidia, count: all, capabilities: [gpu]}
  volumes: [llama-cpp:/home/dsd/.local/share/dsd/llama.cpp]

services:
  setup:
    <<: *gpu
    command: dsd-node setup --yes
    init: true
    security_opt: [no-new-privileges]
    cap_drop: [ALL]

  seed: &first
    <<: *gpu
    depends_on:
      setup: {condition: service_completed_successfully}

  stage-1: *gpu
  stage-2: *gpu
  stage-3: *gpu
  drafter: *gpu
  volunteer: *first

volumes:
  llama-cpp:
