"""GGUF models on the hub, fetched by the real huggingface_hub from a mock server."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from huggingface_hub import close_session, constants

from dsd_core.errors import DsdError, InvalidWeights, ModelNotFound
from dsd_engine.llama_cpp.native.devices import CPU, Device
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import GgufModel, find
from dsd_engine.weights.gguf.format import read_header
from dsd_engine.weights.gguf.local_file import LocalFile
from tests.engine.weights.gguf.hub import COMMIT, REPOSITORY, Hub, serving
from tests.engine.weights.gguf.small_model import write_model


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    """One model in two quantisations, one of them in a folder and in parts, and what lies beside them."""
    directory = tmp_path / "repository"
    write_model(directory / "small-Q8_0.gguf", kind=8)
    write_model(directory / "Q4_K_M" / "small-Q4_K_M.gguf", parts=3)
    (directory / "mmproj-F16.gguf").write_bytes(b"GGUF")
    (directory / "README.md").write_text("small")
    monkeypatch.setattr("dsd_engine.weights.hub.errors.PAUSES", (0.0, 0.0))
    monkeypatch.setattr("dsd_engine.weights.hub.remote_file.SMALL_GAP", 64)
    monkeypatch.setattr("dsd_engine.weights.gguf.format.INITIAL_READ_BYTES", 1024)
    with serving(directory, tmp_path / "home", monkeypatch) as hub:
        yield hub


def found(name: str) -> GgufModel:
    model = find(name)
    assert model is not None
    return model


def span_file(model: GgufModel, layers: range) -> Path:
    file, lease = GgufRuntime(Device("cpu", "", CPU, 0, 0, 0), model.shape, model.weights, model.cutter).span_file(layers)
    assert lease is not None
    lease.close()
    return file.path


def first_byte(request: str) -> int:
    return int(request.split()[1])


def refusal(error: type[DsdError], name: str) -> str:
    with pytest.raises(error) as caught:
        find(name)
    message = str(caught.value)
    assert "\n" not in message
    assert ";" in message
    return message


@pytest.mark.sampled("gguf")
@pytest.mark.parametrize("name", [REPOSITORY, f"{REPOSITORY}:q4_k_m", f"{REPOSITORY}@main:Q4_K_M", f"{REPOSITORY}:Q4_K_M@main"])
def test_a_hub_name_resolves_to_the_same_model_as_the_local_file(hub: Hub, name: str) -> None:
    model = found(name)
    local = found(str(hub.directory / "Q4_K_M" / "small-Q4_K_M-00002-of-00003.gguf"))
    assert (model.name, model.shape) == (name, local.shape)
    assert model.shape != found(f"{REPOSITORY}:Q8_0").shape
    assert span_file(model, range(1, 3)).read_bytes() == span_file(local, range(1, 3)).read_bytes()


def test_only_the_span_is_fetched_and_only_once(hub: Hub) -> None:
    model = found(f"{REPOSITORY}:Q8_0")
    before = len(hub.requests)
    path = span_file(model, range(2, 3))
    assert len(hub.requests) == before + 2  # the layer, and the norm after all layers
    span_file(model, range(2, 3))
    assert len(hub.requests) == before + 2
    assert read_header(LocalFile.open(path)).tensors["blk.0.attn_q.weight"].nbytes


def test_an_interrupted_download_resumes(hub: Hub) -> None:
    whole = span_file(found(str(hub.directory / "small-Q8_0.gguf")), range(1, 3)).read_bytes()
    model = found(f"{REPOSITORY}:Q8_0")
    span_file(model, range(1, 3)).unlink()
    hub.tears = [5000, 100, 0, 7000]
    assert span_file(model, range(1, 3)).read_bytes() == whole
    assert not hub.tears


def test_a_retry_after_a_failed_download_keeps_the_fetched_bytes(hub: Hub) -> None:
    model = found(f"{REPOSITORY}:Q8_0")
    hub.tears = [20_000, 0, 0]
    with pytest.raises(ModelNotFound, match=r"the hub did not answer for .* try again"):
        span_file(model, range(1, 3))
    broken = hub.requests.copy()
    path = span_file(model, range(1, 3))
    assert first_byte(hub.requests[len(broken)]) > first_byte(broken[-3])
    whole = found(str(hub.directory / "small-Q8_0.gguf"))
    assert path.read_bytes() == span_file(whole, range(1, 3)).read_bytes()


def test_a_hub_without_range_requests_gives_the_download_command(hub: Hub) -> None:
    hub.sends_parts = False
    message = refusal(ModelNotFound, f"{REPOSITORY}:Q8_0")
    assert message.endswith(f"fetch it first: hf download {REPOSITORY} small-Q8_0.gguf")


def test_a_node_starts_again_without_a_network(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    online = found(REPOSITORY)
    path = span_file(online, range(2))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    close_session()
    hub.status = 500
    offline = found(REPOSITORY)
    assert offline.shape == online.shape
    assert span_file(offline, range(2)) == path
    assert offline.vocabulary_file().exists()
    assert "cannot be reached" in refusal(ModelNotFound, "someone/other-GGUF")


def test_a_fully_cached_file_is_used_without_downloading(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    snapshot = Path(constants.HF_HUB_CACHE, "models--someone--small-GGUF", "snapshots", COMMIT)
    snapshot.mkdir(parents=True)
    (snapshot / "small-Q8_0.gguf").write_bytes((hub.directory / "small-Q8_0.gguf").read_bytes())
    model = found(f"{REPOSITORY}:Q8_0")
    assert model.weights.local_path == snapshot / "small-Q8_0.gguf"
    assert hub.requests == []


def test_a_clients_vocabulary_file_has_metadata_but_no_tensors(hub: Hub) -> None:
    model = found(f"{REPOSITORY}:Q4_K_M")
    path = model.vocabulary_file()
    header = read_header(LocalFile.open(path))
    assert header.tensors == {}
    assert "tokenizer.ggml.tokens" in header.places
    assert not any(key.startswith("split.") for key in header.places)
    assert path == model.vocabulary_file()


def test_a_shard_missing_from_the_hub_is_named(hub: Hub) -> None:
    part = "Q4_K_M/small-Q4_K_M-00002-of-00003.gguf"
    (hub.directory / part).unlink()
    assert f"{REPOSITORY} lacks {part}, a part of the model; choose" in refusal(InvalidWeights, f"{REPOSITORY}:Q4_K_M")


def test_an_unknown_or_ambiguous_name_is_refused_with_the_alternatives(hub: Hub) -> None:
    assert "has no Q8_1; did you mean Q8_0?" in refusal(ModelNotFound, f"{REPOSITORY}:Q8_1")
    assert "there are: Q4_K_M, Q8_0" in refusal(ModelNotFound, f"{REPOSITORY}:tiny")
    (hub.directory / "Q4_K_M").rename(hub.directory / "other")
    for part in (hub.directory / "other").iterdir():
        part.rename(part.with_name(part.name.replace("Q4_K_M", "Q5_0")))
    assert "has several models: Q5_0, Q8_0" in refusal(ModelNotFound, REPOSITORY)
    assert "the hub has no model" in refusal(ModelNotFound, "someone/else-GGUF")
