# A swarm on one machine: the embedded model in three stages, a drafter, and OpenAI's API at 127.0.0.1:4180.
#
#   docker compose up --build
#
# docker-compose.nvidia.yml moves the nodes to NVIDIA GPUs.
#
# The gateway logs its API key, which it creates at its first start unless DSD_API_KEY is set.
#
# Nodes trust the key of `seed` on first use and store it in their own volume. The seed also serves the first layers,
# so that stage-1 can be restarted while requests are running.
#
# This starts only a volunteer, which lends this machine to a swarm elsewhere. It needs no open port:
#
#   DSD_JOIN=server.example.org DSD_MEMORY=8 docker compose up --build volunteer
#
# On a server that everyone can reach, this starts only a relay for nodes behind home routers:
#
#   DSD_ANNOUNCE=server.example.org:4100 docker compose up --build relay

x-node: &node
  build: .  # without `image`: services that export one tag at the same time collide
  restart: unless-stopped
  init: true
  stop_grace_period: 45s  # on SIGTERM, a node drains its sessions before it exits
  security_opt: [no-new-privileges]
  cap_drop: [ALL]
  environment: &environment
    HF_TOKEN: ${HF_TOKEN:-}
    OMP_NUM_THREADS: ${OMP_NUM_THREADS:-1}
  healthcheck: &health
    test: [CMD, dsd-node, health, 127.0.0.1:4100]
    interval: 15s
    timeout: 10s
    start_period: 120s
    start_interval: 2s

x-joining: &joining
  <<: *node
  depends_on:
    seed: {condition: service_healthy}

services:
  seed:
    <<: *node
    command: dsd-node start --layers 0:3 --listen 0.0.0.0:4100 --announce seed:4100 --metrics 0.0.0.0:9100
    volumes: [models:/home/dsd/.cache/huggingface, seed:/home/dsd/.local/share/dsd]

  stage-1:
    <<: *joining
    command: dsd-node start --join seed:4100 --layers 0:3 --listen 0.0.0.0:4100 --announce stage-1:4100 --metrics 0.0.0.0:9100
    volumes: [models:/home/dsd/.cache/huggingface, stage-1:/home/dsd/.local/share/dsd]

  stage-2:
    <<: *joining
    command: dsd-node start --join seed:4100 --layers 3:5 --listen 0.0.0.0:4100 --announce stage-2:4100 --metrics 0.0.0.0:9100
    volumes: [models:/home/dsd/.cache/huggingface, stage-2:/home/dsd/.local/share/dsd]

  stage-3:
    <<: *joining
    command: dsd-node start --join seed:4100 --layers 5:8 --listen 0.0.0.0:4100 --announce stage-3:4100 --metrics 0.0.0.0:9100
    volumes: [models:/home/dsd/.cache/huggingface, stage-3:/home/dsd/.local/share/dsd]

  drafter:
    <<: *joining
    command: dsd-node start --role drafter --join seed:4100 --listen 0.0.0.0:4100 --announce drafter:4100 --metrics 0.0.0.0:9100
    volumes: [models:/home/dsd/.cache/huggingface, drafter:/home/dsd/.local/share/dsd]

  gateway:
    <<: *node
    # Without a key, a gateway on all addresses refuses to start. Compose turns $$ into the shell's dollar sign.
    entrypoint:
      - sh
      - -ec
      - |
        if [ -z "$$DSD_API_KEY" ]; then
          file="$$HOME/.local/share/dsd/api-key"
          [ -s "$$file" ] || (umask 077; python -c 'import secrets; print(secrets.token_urlsafe(24))' > "$$file")
          DSD_API_KEY=$$(cat "$$file")
          export DSD_API_KEY
          echo "API key: $$DSD_API_KEY"
        fi
        exec "$$@"
      - sh
    command: dsd-client serve --join seed:4100 --drafter swarm --host 0.0.0.0 --port 4180
    environment:
      <<: *environment
      DSD_API_KEY: ${DSD_API_KEY:-}
    ports: ["127.0.0.1:4180:4180"]
    volumes: [models:/home/dsd/.cache/huggingface, gateway:/home/dsd/.local/share/dsd]
    depends_on:
      seed: {condition: service_healthy}
      stage-1: {condition: service_healthy}
      stage-2: {condition: service_healthy}
      stage-3: {condition: service_healthy}
      drafter: {condition: service_healthy}
    healthcheck:
      <<: *health
      # Readiness is stricter than liveness: the swarm has generated a token.
      test: [CMD, python, -c, "import urllib.request as u; u.build_opener(u.ProxyHandler({})).open('http://127.0.0.1:4180/ready', timeout=20)"]
      timeout: 25s

  volunteer:
    <<: *node
    profiles: [volunteer]
    # With nothing to join, the node would found a swarm of its own.
    entrypoint:
      - sh
      - -ec
      - |
        [ -n "$$DSD_JOIN" ] || { echo "error: no swarm was named; set DSD_JOIN to the address on its status page" >&2; exit 2; }
        exec "$$@"
      - sh
    command: dsd-node start --wait --listen 0.0.0.0:4100 --no-port-mapping
    environment:
      DSD_JOIN: ${DSD_JOIN:-}
      DSD_MEMORY: ${DSD_MEMORY:-}
      DSD_HOURS: ${DSD_HOURS:-}
      DSD_NAME: ${DSD_NAME:-}
      HF_TOKEN: ${HF_TOKEN:-}
      TZ: ${TZ:-UTC}
    volumes: [models:/home/dsd/.cache/huggingface, volunteer:/home/dsd/.local/share/dsd]

  relay:
    <<: *node
    profiles: [relay]
    command: dsd-node relay --listen 0.0.0.0:4100 --metrics 0.0.0.0:9100
    environment:
      DSD_ANNOUNCE: ${DSD_ANNOUNCE:-}
      DSD_JOIN: ${DSD_JOIN:-}
    ports: ["4100:4100"]
    ulimits: {nofile: 32768}
    volumes: [relay:/home/dsd/.local/share/dsd]

volumes:
  models:
  seed:
  stage-1:
  stage-2:
  stage-3:
  drafter:
  gateway:
  volunteer:
  relay:
