# Targets: demo, quick, test, check, bench, faults-GROUP, ci, release, night, versions, proto, llama, gpu, clean.
# Each installs what it needs.

PYTHON ?= python3
BIN := .venv/bin
INSTALLED := .venv/.installed
FETCHED := .venv/.model
PROTOC := .venv-protoc/.installed

# Always cache bytecode: the tests start about 150 processes.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: demo quick test check types style lint proto proto-check llama bench gpu night ci release versions clean

demo: $(INSTALLED)
	@$(BIN)/dsd-client demo

# Markers assign the tests to tiers (tests/tiers.py).
# A third worker on two cores gains no time, and repeats the imports and the collection.
# Tests of one file share a swarm, so they stay on one worker.
WORKERS = 2
DISTRIBUTION = loadfile
# tests/tiers.py orders the files; xdist would run those with one long test last.
XDIST = --numprocesses $(WORKERS) --dist $(DISTRIBUTION) --no-loadscope-reorder
# No test of a gate takes half as long on an idle host.
TIME_LIMIT = --timeout 900
PYTEST = $(BIN)/python -m pytest $(XDIST) $(TIME_LIMIT)

quick: $(INSTALLED) style types
	$(PYTEST) --tier=quick

test: $(INSTALLED) $(FETCHED) check
	$(PYTEST) --tier=test

check: $(INSTALLED) style types proto-check

style: $(INSTALLED) lint
	$(BIN)/ruff check .

# JavaScript and shell scripts.
lint:
	@.ci/lint

types: $(INSTALLED)
	$(BIN)/mypy

# What a release of llama.cpp breaks: TAG=b12651, or SOURCE=FOLDER with an optional LIBRARY=FILE. ONLY="llama qwen35" selects families.
llama: $(INSTALLED)
	@$(BIN)/python -m tests.upstream $(if $(TAG),--tag '$(TAG)') $(if $(SOURCE),--source '$(SOURCE)') \
		$(if $(LIBRARY),--library '$(LIBRARY)') $(if $(ONLY),--families $(ONLY))

bench: $(INSTALLED)
	$(BIN)/python -m benchmarks

# Proves a CUDA machine (docs/GPUS.md). On Linux, the pinned torch is a CUDA build. ONLY="machine pytorch_speed" selects steps.
gpu: $(INSTALLED)
	@$(BIN)/python -m benchmarks gpu $(ONLY) $(if $(FOLDER),--folder '$(FOLDER)')

GROUPS := core simulation grammars sessions commands failover load audits gguf cuda depth nat differential clients agents web openapi releases benchmarks install windows home weights images week
FAULTS := $(addprefix faults-,$(GROUPS))
.PHONY: $(FAULTS)

# A long tier has two parts: its tests side by side, and then those that need an idle host. ONLY=PATH selects files.
SIZE = faults
LONG_PYTEST = DSD_TEST_SIZE=$(SIZE) $(BIN)/python -m pytest --tier=$* $(TIME_LIMIT) --durations 10 $(ONLY)
# The second part runs although the first has failed, and never beside it.
IN_TURN = $(MAKE) --no-print-directory --keep-going --jobs 1
NO_TESTS_SELECTED = 5

side-by-side-%: $(INSTALLED) $(FETCHED)
	@$(BIN)/python -m tests.default_library $*
	$(LONG_PYTEST) $(XDIST) -m 'not wall_time' $(if $(ONLY),|| [ $$? = $(NO_TESTS_SELECTED) ])

alone-%: $(INSTALLED) $(FETCHED)
	$(LONG_PYTEST) -m wall_time || [ $$? = $(NO_TESTS_SELECTED) ]

# Long tests wait for a third of their time, so three of them fill two cores.
side-by-side-%: WORKERS = 3
# A swarm of full size takes much of the memory and the disk, and Wine has one server.
side-by-side-depth side-by-side-windows: WORKERS = 1
# Their few files have long tests that share no fixture.
side-by-side-week side-by-side-ci: DISTRIBUTION = worksteal
side-by-side-ci: WORKERS = 2

# The groups build and download much in their first run, so they keep pyproject.toml's time limit.
$(FAULTS): faults-%:
	@$(IN_TURN) side-by-side-$* alone-$* TIME_LIMIT=

night:
	@$(IN_TURN) $(FAULTS) SIZE=night

# The long tests of .ci/run, and the gate of a release. tests/gates.py lists both.
ci: side-by-side-ci

RELEASE_TOOLS = ip nft sysctl curl cc c++ micromamba uv pwsh
release:
	@[ "$$(id -u)" = 0 ] || { echo "make release makes network namespaces; run it as root."; exit 1; }
	@for tool in $(RELEASE_TOOLS); do command -v $$tool >/dev/null || { echo "$$tool is missing; see tests/faults/README.md."; exit 1; }; done
	@$(IN_TURN) test side-by-side-release alone-release ONLY= SIZE=faults

# Test the pinned dependencies, then the newest. torch stays pinned, because its newest build pulls in CUDA.
END_TO_END = -m pytest --numprocesses 2 --dist loadfile tests/end_to_end
NEWEST = .venv-newest/bin

versions: $(INSTALLED)
	$(BIN)/python $(END_TO_END)
	$(PYTHON) -m venv .venv-newest
	$(NEWEST)/$(PIP_INSTALL) --upgrade --upgrade-strategy eager torch==2.13.0 --editable '.[dev]'
	$(NEWEST)/python $(END_TO_END)

# --no-compile: only a small part of torch is ever imported.
PIP_INSTALL = pip install --quiet --disable-pip-version-check --no-compile

$(INSTALLED): pyproject.toml constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { echo "DSD needs Python 3.11 or newer; set PYTHON=..."; exit 1; }
	$(PYTHON) -m venv .venv
	$(BIN)/$(PIP_INSTALL) --constraint constraints.txt torch==2.13.0
	$(BIN)/$(PIP_INSTALL) --constraint constraints.txt --editable '.[dev]'
	@touch $@

# Downloads 271 MB into the tests' home once. A failure is not fatal, and the next run retries.
$(FETCHED): $(INSTALLED)
	@echo "Fetching SmolLM2-135M-Instruct, a small chat model ..."
	@if $(BIN)/python -c 'import tests.isolation, dsd_client.cli.commands.demo as demo; demo.fetch_chat_model()' 2>/dev/null; \
		then touch $@; else echo "It cannot be fetched, so its tests are skipped; make demo says why."; fi

# The stubs are committed. They come from an old generator, so that they import under protobuf 5, 6 and 7.
GENERATE = .venv-protoc/bin/python -m grpc_tools.protoc -Idsd_core/wire/v1=proto/dsd/v1 \
	--plugin=.venv-protoc/bin/protoc-gen-mypy --plugin=.venv-protoc/bin/protoc-gen-mypy_grpc

proto: $(PROTOC)
	@$(GENERATE) --python_out=. --grpc_python_out=. --mypy_out=quiet:. --mypy_grpc_out=quiet:. proto/dsd/v1/*.proto

proto-check: $(PROTOC)
	@fresh=$$(mktemp -d) && trap 'rm -rf "$$fresh"' EXIT && \
	$(GENERATE) --python_out=$$fresh --grpc_python_out=$$fresh --mypy_out=quiet:$$fresh --mypy_grpc_out=quiet:$$fresh \
		proto/dsd/v1/*.proto && \
	diff --brief --recursive --exclude=__init__.py --exclude=__pycache__ $$fresh/dsd_core/wire/v1 dsd_core/wire/v1 && \
	echo "The stubs are fresh." || { echo "The stubs are stale: run make proto and commit them."; exit 1; }

$(PROTOC):
	$(PYTHON) -m venv .venv-protoc
	.venv-protoc/bin/$(PIP_INSTALL) grpcio-tools==1.71.2 mypy-protobuf==3.6.0 'setuptools<81'
	@touch $@

clean:
	rm -rf .venv .venv-lint .venv-newest .venv-protoc build *.egg-info .pytest_cache .mypy_cache .ruff_cache
