"""The hub sends no tensor twice, whatever head or layers it was stored for, and the disk keeps one copy of it."""

from collections import Counter
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from dsd_engine.llama_cpp import runtime as runtime_module
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import find
from dsd_engine.loader.shared_models import with_expected_head
from dsd_engine.weights.disk.span_copies import remove_copies
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.draft_heads import plan_head
from dsd_engine.weights.gguf.format import encode
from dsd_engine.weights.gguf.hub import HubFiles
from dsd_engine.weights.gguf.span_folders import BASE_FILE
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.hub.remote_file import HubFile
from dsd_engine.weights.sharing.offer import copies_in_spans
from tests.engine.llama_cpp.heads.tiny_heads import LAYERS, header_only_target
from tests.engine.llama_cpp.tiny_models import PROCESSOR
from tests.engine.weights.gguf.hub import REPOSITORY, serving
from tests.engine.weights.gguf.test_span_links import content_of

LAST = range(2, LAYERS)
LAYER_BYTES, TABLE_BYTES = 4 * 96 * 96, 4 * 260 * 96
MTP_BYTES = 3 * LAYER_BYTES


def with_random_weights(seed):
    target, random = header_only_target(), np.random.default_rng(seed)
    return target.changed(tensors={name: random.random(array.shape) for name, array in target.tensors.items()})


class Interrupted(Exception):
    pass


class Disk:
    """One machine's stored spans. It counts the bytes of tensors that come from the hub."""

    def __init__(self, monkeypatch):
        self._received = 0
        read = HubFile.read

        def counted(file, start, count):
            self._received += count
            return read(file, start, count)

        monkeypatch.setattr(HubFile, "read", counted)

    def runtime(self, head=None, model="Q4_0"):
        found = find(f"{REPOSITORY}:{model}")
        runtime = GgufRuntime(PROCESSOR, found.shape, found.weights, found.cutter)
        if head is None:
            return runtime
        weights = found.weights if head == "own" else Weights.of([HubFiles.find(REPOSITORY, "main").open(f"mtp-{head}.gguf")])
        return runtime.with_head(plan_head(weights, found.weights, found.cutter))

    def serve(self, runtime, layers=LAST):
        """Store a span as a node does, check its tensors against the hub's, and return the bytes that it took from there."""
        before = self._received
        file, claim = runtime._store(layers, None)
        received = self._received - before
        with closing(claim):
            remove_copies(claim.spans, lambda written, total: None)
            content = content_of(file.path)
        for piece in runtime.cutter.cut(layers).tensors.values():
            assert not piece.source or b"".join(runtime.weights.pieces(piece.source)) in content
        return received

    def interrupt(self, runtime, layers, after_bytes):
        def progress(loaded, total):
            if loaded > after_bytes:
                raise Interrupted

        with pytest.raises(Interrupted):
            runtime.download(layers, progress)

    def most_copies(self):
        tensors = (span_files.tensors_in(path) for path in span_files.root().glob("*/*.gguf*"))
        return max(Counter(checksum for file in tensors for _, (_, checksum) in file).values())


@pytest.fixture(params=["linked", "copied"])
def disk(request, tmp_path, monkeypatch):
    """Windows copies the tensors of a span into one file. Q4_0 is a model without an MTP layer, and Q8_0 has its own."""
    if request.param == "copied":
        monkeypatch.setattr(runtime_module, "can_stream", lambda: False)
    files = {"tiny-Q4_0": with_random_weights(0).without_mtp(), "tiny-Q8_0": with_random_weights(1)}
    files |= {"mtp-tiny-F16": with_random_weights(2).only_mtp(), "mtp-other-F16": with_random_weights(3).only_mtp()}
    for name, content in files.items():
        content.write(tmp_path / "repository" / f"{name}.gguf")
    with serving(tmp_path / "repository", tmp_path / "home", monkeypatch):
        yield Disk(monkeypatch)


def test_dropping_the_head_and_taking_it_again_downloads_nothing(disk):
    with_head, without = disk.runtime("tiny-F16"), disk.runtime()
    assert disk.serve(with_head) == len(LAST) * LAYER_BYTES + MTP_BYTES + 2 * TABLE_BYTES
    assert without.is_stored(LAST)
    assert (disk.serve(without), disk.most_copies()) == (0, 1)
    assert (disk.serve(with_head), disk.most_copies()) == (0, 1)


@pytest.mark.faults("weights")
@pytest.mark.parametrize(("model", "first"), [("Q4_0", "tiny-F16"), ("Q8_0", "own")])
def test_another_head_downloads_only_its_own_layer(disk, model, first):
    disk.serve(disk.runtime(model=model))
    assert disk.serve(disk.runtime(first, model)) == MTP_BYTES + TABLE_BYTES
    assert disk.serve(disk.runtime("other-F16", model)) == MTP_BYTES
    assert (disk.serve(disk.runtime(first, model)), disk.most_copies()) == (0, 1)


@pytest.mark.faults("weights")
def test_a_foreign_head_never_stands_in_for_the_models_own(disk):
    disk.serve(disk.runtime("other-F16", "Q8_0"))
    assert disk.serve(disk.runtime("own", "Q8_0")) == MTP_BYTES


@pytest.mark.faults("weights")
def test_earlier_layers_reuse_those_that_were_stored_with_the_head(disk):
    disk.serve(disk.runtime("tiny-F16"))
    assert (disk.serve(disk.runtime(), range(4)), disk.most_copies()) == (2 * LAYER_BYTES, 1)


@pytest.mark.faults("weights")
def test_a_download_that_is_given_up_for_other_layers_is_not_lost(disk):
    runtime = disk.runtime()
    disk.interrupt(runtime, range(1, 5), after_bytes=3 * LAYER_BYTES)
    assert (disk.serve(runtime, range(2, 5)), disk.most_copies()) == (LAYER_BYTES, 1)
    assert disk.serve(runtime, range(1, 5)) == 0


@pytest.mark.faults("weights")
def test_a_span_whose_metadata_has_changed_keeps_its_tensors(disk, monkeypatch):
    runtime = disk.runtime()
    disk.serve(runtime)
    cut = runtime.cutter.cut(LAST)
    monkeypatch.setattr(runtime.cutter, "cut", lambda _: replace(cut, metadata={**cut.metadata, "general.new": encode(1)}))
    assert (disk.serve(runtime), disk.most_copies()) == (0, 1)


@pytest.mark.faults("weights")
def test_layers_that_an_earlier_release_stored_with_the_head_are_found_once_it_is_planned(disk, monkeypatch):
    with_head = disk.runtime("tiny-F16")
    disk.serve(with_head)
    [note] = span_files.root().glob(f"*/{BASE_FILE}")
    note.unlink()
    monkeypatch.setattr("dsd_engine.loader.shared_models.find_head", lambda *_, **__: with_head.head)
    with_expected_head(find(f"{REPOSITORY}:Q4_0"), disk.runtime(), None)
    assert disk.serve(disk.runtime()) == 0


@pytest.mark.faults("weights")
def test_peers_are_offered_the_layers_that_were_stored_with_a_head_but_not_the_head_as_the_models_own(disk):
    disk.serve(disk.runtime("other-F16", "Q8_0"))
    own = disk.runtime("own", "Q8_0")
    offered = {start for (_, start), _ in copies_in_spans(own.weights, own.cutter.cut)}
    layers = {name.split(".")[1] for name, place in own.weights.places.items() if place.tensor.start in offered}
    assert layers == {*map(str, LAST), "weight"}


@pytest.mark.faults("weights")
@pytest.mark.parametrize("head", [None, "tiny-F16"])
def test_layers_from_a_peer_serve_the_same_model_from_the_hub(disk, head, monkeypatch):
    origin = disk.runtime().weights.source_hash
    with monkeypatch.context() as from_peers:
        identity = HubFile.identity.fget
        from_peers.setattr(HubFile, "identity", property(lambda file: f"peers {identity(file)}"))
        from_peers.setattr(HubFile, "origin", origin, raising=False)
        disk.serve(disk.runtime(head))
    assert disk.serve(disk.runtime()) == 0
    embedding = TABLE_BYTES * (head is None)
    assert disk.serve(disk.runtime("other-F16")) == MTP_BYTES + embedding
    assert disk.serve(disk.runtime(model="Q8_0")) > len(LAST) * LAYER_BYTES
    span_files.remove_stale(-1)
    assert not list(span_files.root().iterdir())


@pytest.mark.faults("weights")
def test_a_damaged_tensor_is_not_carried_into_the_rest_of_its_file(disk):
    runtime = disk.runtime()
    disk.interrupt(runtime, range(1, 5), after_bytes=3 * LAYER_BYTES)
    [path] = span_files.root().glob("*/*.incomplete")
    with path.open("r+b") as file:
        file.seek(span_files.places_in(path)["blk.0.attn_q.weight"].tensor.start)
        file.write(b"damage")
    disk.serve(runtime, range(2, 5))
    assert disk.serve(runtime, range(1, 5)) == LAYER_BYTES


@pytest.mark.faults("weights")
def test_a_deleted_model_leaves_no_folder(disk):
    disk.serve(disk.runtime("tiny-F16"))
    span_files.remove_stale(-1)
    assert not list(span_files.root().iterdir())
