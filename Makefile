# Targets: demo, test, check, bench, faults, night, versions, proto, clean. Each installs what it needs.

PYTHON ?= python3
BIN := .venv/bin
INSTALLED := .venv/.installed
FETCHED := .venv/.model
PROTOC := .venv-protoc/.installed

# Always cache bytecode: the tests start about 150 processes.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: demo test check types style proto proto-check bench faults night versions clean

demo: $(INSTALLED)
	@$(BIN)/dsd-client demo

# Smoke runs of the benchmarks, and the slowest other tests: make faults runs them, make test does not.
SLOW = tests/benchmarks/test_benchmarks.py tests/benchmarks/test_real_models.py tests/end_to_end/test_compose.py \
	tests/client/gateway/test_answers.py::test_32_streams_at_once_lose_nothing \
	tests/client/peers/test_discovery.py::test_of_many_spans_each_is_looked_at \
	tests/client/session/test_conversations.py::test_what_there_was_outlives_the_peer \
	tests/client/session/test_growing_sessions.py::test_crowds_wait_for_each_other_and_all_end \
	tests/core/backends/pytorch/test_decoder.py::test_loading_takes_the_spans_weights_and_little_more \
	tests/core/decoding/choice/test_late_rule.py::test_what_is_forgiven_has_its_evidence_whatever_happens_on_the_way \
	tests/core/decoding/drafting/test_belief.py::test_confidence_is_calibrated \
	tests/core/decoding/lookahead/test_one_at_a_time.py::test_it_is_faster_than_any_one_length \
	tests/core/decoding/lookahead/test_streaming.py::test_it_is_as_fast_as_the_reference_simulation \
	tests/core/embedded/test_calibration.py::test_confidence_is_calibrated \
	tests/core/membership/test_simulation.py::test_news_reach_a_thousand_peers_within_ten_rounds_and_traffic_is_small \
	tests/core/test_old_names.py::test_a_command_runs_by_its_old_name \
	tests/end_to_end/test_demo.py \
	tests/end_to_end/test_sync_client.py::test_a_swarm_that_is_interrupted_while_it_starts \
	tests/node/rpc/test_ownership.py::test_a_restarted_node_never_continues_a_session

# Three workers on two cores, since the tests mostly wait. Tests of one file share a swarm, so they stay on one worker.
test: $(INSTALLED) $(FETCHED) check
	$(BIN)/python -m pytest --numprocesses 3 --dist loadfile $(addprefix --deselect ,$(SLOW))

check: $(INSTALLED) style types proto-check

style: $(INSTALLED)
	$(BIN)/ruff check .

types: $(INSTALLED)
	$(BIN)/mypy

bench: $(INSTALLED)
	$(BIN)/python -m benchmarks

# The fault tests, and the tests that make test runs at a smaller size.
PROMISES = tests/faults tests/fuzz tests/core/decoding/test_simulation.py tests/client/session/test_disordered_verdicts.py \
	tests/core/gguf/test_families.py tests/node/relay tests/core/backends/llama_cpp/test_sliding_window.py $(SLOW)

faults: $(INSTALLED) $(FETCHED)
	DSD_TEST_SIZE=faults $(BIN)/python -m pytest -o faulthandler_timeout=1800 $(PROMISES)

night: $(INSTALLED) $(FETCHED)
	DSD_TEST_SIZE=night $(BIN)/python -m pytest -o faulthandler_timeout=1800 $(PROMISES)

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

# Downloads 271 MB into HF_HOME once. A failure is not fatal, and the next run retries.
$(FETCHED): $(INSTALLED)
	@echo "Fetching SmolLM2-135M-Instruct, a small chat model ..."
	@if $(BIN)/python -c 'from dsd_client.commands.demo import fetch_chat_model; fetch_chat_model()' 2>/dev/null; then touch $@; \
		else echo "It cannot be fetched, so its tests are skipped; make demo says why."; fi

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
	rm -rf .venv .venv-newest .venv-protoc build *.egg-info .pytest_cache .mypy_cache .ruff_cache
