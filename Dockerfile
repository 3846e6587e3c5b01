# A node or a client: `docker build --tag dsd . && docker run --rm dsd dsd-node --help`
# Another base needs Python 3.11 or newer with pip, and Debian's apt-get.
ARG BASE=python:3.11-slim
FROM $BASE

ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PYTHONDONTWRITEBYTECODE=1
WORKDIR /src
COPY constraints.txt .
# Each build of PyTorch has its own index: cpu, or one for CUDA such as cu130. Its dependencies come with the project below.
ARG TORCH_BUILD=cpu
ARG TORCH_INDEX=https://download.pytorch.org/whl/$TORCH_BUILD
RUN pip install --no-deps --constraint constraints.txt --index-url "$TORCH_INDEX" torch
COPY pyproject.toml README.md LICENSE ./
COPY dsd_core dsd_core
COPY dsd_engine dsd_engine
COPY dsd_node dsd_node
COPY dsd_client dsd_client
COPY dsd_launcher dsd_launcher
# The llama.cpp library needs OpenMP.
RUN apt-get update && apt-get install --yes --no-install-recommends libgomp1 && rm -rf /var/lib/apt/lists/*
RUN pip install --constraint constraints.txt '.[gguf,telemetry,upnp]'

RUN useradd --create-home --uid 10001 dsd
USER dsd
WORKDIR /home/dsd
# Volumes mounted here inherit dsd's ownership. They hold keys and known peers, llama.cpp's GPU build, and the model cache.
RUN mkdir -p .local/share/dsd/llama.cpp .cache/huggingface
EXPOSE 4100 4110 4180 9100
CMD ["dsd-node", "start", "--listen", "0.0.0.0:4100"]
