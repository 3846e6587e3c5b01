"""Heads that a node finds on the hub by itself. A stored model keeps its files and its root, and serves without the hub."""

import time
from contextlib import closing
from unittest.mock import Mock

import pytest
from huggingface_hub import constants

from dsd_engine.llama_cpp import head_source
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import find
from dsd_engine.loader.shared_models import make_offer
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.hub import catalogue, listing
from dsd_node import draft_head
from dsd_node.draft_head import load_with_head, planned_for_head
from dsd_node.placement.serving_plan import ServingPlan
from tests.engine.llama_cpp.heads.tiny_heads import LAYERS, SPANS, block_head_for, eagle3_for, header_only_target
from tests.engine.llama_cpp.tiny_models import PROCESSOR
from tests.engine.weights.gguf.hub import REPOSITORY, serving

pytestmark = pytest.mark.sampled("weights")

TARGET, HEADS, LAST = header_only_target(), "another/heads-GGUF", SPANS[-1]
PUBLISHED = {
    "eagle3": {"repository/eagle3-tiny-Q8_0": eagle3_for(TARGET)},
    "mtp": {"heads/Tiny-BF16": TARGET.without_mtp(), "heads/mtp-Tiny-Q8_0": TARGET.only_mtp()},
    "mtp in a copy": {"heads/Tiny-Q2_K": TARGET.without_mtp(), "heads/Tiny-UD-Q4_K_M": TARGET},
    "dflash": {
        "heads/Tiny-BF16": TARGET.without_mtp(),
        "heads/mtp-Tiny-Q8_0": TARGET.only_mtp(),
        "heads/dflash-Tiny-BF16": TARGET.without_mtp(),  # It is no head, and must not be chosen.
        "heads/dflash-Tiny-Q8_0": block_head_for(TARGET, "dflash"),
    },
}


@pytest.fixture(params=PUBLISHED)
def kind(request):
    return request.param


@pytest.fixture
def hub(kind, tmp_path, monkeypatch):
    """A hub with a catalogue model and its head. The model's last span is stored, as by a release that found no head."""
    for name, content in {"repository/tiny-Q4_K_M": TARGET.without_mtp(), **PUBLISHED[kind]}.items():
        content.write(tmp_path / f"{name}.gguf")
    head_repository = "" if kind == "eagle3" else HEADS
    entry = catalogue.Entry(f"{REPOSITORY}:Q4_K_M", 1.0, 1.0, head=kind.split()[0], head_repository=head_repository)
    monkeypatch.setitem(catalogue.CATALOGUE, "tiny", entry)
    monkeypatch.setattr(head_source, "WorkerProcess", Mock())
    monkeypatch.setattr(draft_head, "require_loadable_head", Mock())
    monkeypatch.setattr(listing, "OPTIONAL_SECONDS", 10.0)
    with serving(tmp_path / "repository", tmp_path / "home", monkeypatch) as hub:
        hub.repositories[HEADS] = tmp_path / "heads"
        plan_of(REPOSITORY).runtime.download(LAST).close()
        yield hub


@pytest.fixture
def fetched(hub, monkeypatch):
    """The names of the tensors that are read from now on."""
    names, pieces = [], Weights.pieces
    monkeypatch.setattr(Weights, "pieces", lambda weights, name: (names.append(name), pieces(weights, name))[1])
    return names


def plan_of(name):
    model = find(name)
    runtime = GgufRuntime(PROCESSOR, model.shape, model.weights, model.cutter)
    return ServingPlan(model, runtime, runtime.size(512), 1 << 40)


def head_stored(plan, **options):
    """Store the last span as a node does, and return the kind of its head, or None."""

    def download(chosen, layers):
        with closing(chosen.runtime.download(layers)):
            return chosen.runtime.head and chosen.runtime.head.file.kind

    return load_with_head(download, plan, LAST, "auto", **options)


def test_a_stored_span_gains_its_head_without_a_second_download_and_then_needs_no_hub(hub, kind, fetched):
    [span] = span_files.root().glob("*/*.gguf")
    content, plan = span.read_bytes(), plan_of(REPOSITORY)
    assert head_stored(plan) == planned_for_head(plan, "auto").with_head.head.file.kind == kind.split()[0]
    assert fetched
    assert not [name for name in fetched if name.startswith(tuple(f"blk.{layer}." for layer in range(1, LAYERS)))]
    assert span.read_bytes() == content

    hub.status, hub.lookups, hub.requests = 503, [], []
    assert head_stored(plan, is_stored_only=True) == kind.split()[0]
    assert hub.lookups == hub.requests == []


@pytest.mark.parametrize("has_header", [False, True])
@pytest.mark.parametrize("outage", ["refuses", "offline", "silent"])
def test_without_the_hub_a_stored_span_serves_after_one_attempt(hub, fetched, outage, has_header, monkeypatch, caplog):
    plan = plan_of(REPOSITORY)
    if has_header:
        assert planned_for_head(plan, "auto").with_head
    monkeypatch.setattr(listing, "OPTIONAL_SECONDS", 0.2)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", outage == "offline")
    without_retries = Mock(wraps=time, sleep=Mock(side_effect=AssertionError("a retry")))
    monkeypatch.setattr("dsd_engine.weights.hub.errors.time", without_retries)
    hub.status, hub.is_silent, hub.lookups = 503, outage == "silent", []
    assert head_stored(plan) is None
    assert (len(hub.lookups) <= 1, fetched) == (True, [])
    [line] = caplog.messages
    assert line.startswith("serving without the draft head: ")


@pytest.mark.parametrize("trouble", ["slow", "busy"])
def test_a_node_waits_for_the_head_as_for_any_file(hub, kind, trouble, monkeypatch, caplog):
    plan = plan_of(REPOSITORY)
    monkeypatch.setattr("dsd_engine.weights.hub.errors.PAUSES", (0.0, 0.0))
    if trouble == "slow":
        monkeypatch.setattr(listing, "OPTIONAL_SECONDS", 1e-9)
    hub.refusals = [(503, {})] * 2 if trouble == "busy" else []
    plan = planned_for_head(plan, "auto")
    hub.refusals = [(503, {})] * 2 if trouble == "busy" else []
    assert head_stored(plan) == plan.with_head.head.file.kind == kind.split()[0]
    assert not caplog.messages


def test_a_head_that_cannot_be_planned_is_reported(hub, monkeypatch, caplog):
    plan = plan_of(REPOSITORY)
    monkeypatch.setattr("dsd_engine.weights.hub.errors.PAUSES", (0.0, 0.0))
    hub.status, hub.lookups = 503, []
    assert (planned_for_head(plan, "auto").with_head, len(hub.lookups)) == (None, 3)
    [line] = caplog.messages
    assert line.startswith("the layers are split without the draft head until this node restarts: the hub did not answer")


def test_a_head_whose_download_breaks_is_left_out(hub, fetched, monkeypatch, caplog):
    plan = planned_for_head(plan_of(REPOSITORY), "auto")
    monkeypatch.setattr("dsd_engine.weights.hub.errors.PAUSES", ())
    hub.tears = [100] * 10
    assert head_stored(plan) is None
    assert not [name for name in fetched if name.startswith(f"blk.{LAST.start}.")]
    assert caplog.messages[-1].startswith("serving without the draft head: ")


def test_a_switch_on_request_downloads_no_head(hub, fetched):
    assert (head_stored(plan_of(REPOSITORY), is_stored_only=True), fetched) == (None, [])


def test_an_eagle3_file_changes_a_local_models_root_only_if_it_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(head_source, "WorkerProcess", Mock())
    monkeypatch.setattr(constants, "HF_HOME", str(tmp_path / "home"))
    plan = plan_of(str(TARGET.without_mtp().write(tmp_path / "tiny-Q4_0.gguf")))

    def root(head=None):
        return make_offer(plan.source, head, lambda percent: None, with_head=True).root

    before, head = root(), eagle3_for(TARGET).write(tmp_path / "eagle3-tiny-Q8_0.gguf")
    assert planned_for_head(plan, "auto").with_head.head.file.kind == "eagle3"
    assert planned_for_head(plan, "off").with_head is None
    assert root() == before != root(str(head))
