"""A span refers to the weights that the machine has, and stores only the rest."""

import errno
import os
import random
import shutil
from dataclasses import dataclass, replace

import numpy as np
import pytest
from huggingface_hub import constants

from dsd_core.errors import InvalidWeights, StorageFull, UsageError
from dsd_engine.llama_cpp.native import linked_stream
from dsd_engine.llama_cpp.native.devices import CPU, Device
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import find
from dsd_engine.weights.disk.stored_models import remove_model, stored_models
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.linked_file import SUFFIX, LinkedFile, LinkedReader
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.sharing.offer import copies_in_spans
from tests.engine.llama_cpp.test_runtime import scores
from tests.engine.weights.gguf.small_model import VOCABULARY, write_model

pytestmark = pytest.mark.skipif(not linked_stream.can_stream(), reason="not applicable: this platform copies its spans")

NO_TOKENIZER = {"tokenizer.ggml.model": "none", "tokenizer.ggml.tokens": None, "llama.vocab_size": VOCABULARY}


@dataclass(frozen=True)
class Elsewhere:
    """A file that is not on this machine."""

    file: LocalFile

    def __getattr__(self, name):
        return getattr(self.file, name)


@pytest.fixture
def local(tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HOME", str(tmp_path / "home"))
    model = find(str(write_model(tmp_path / "model.gguf", NO_TOKENIZER)))
    return GgufRuntime(Device("cpu", "", CPU, 0, 0, 0), model.shape, model.weights, model.cutter, name="small")


@pytest.fixture
def remote(local):
    return replace(local, weights=local.weights.with_files({local.weights.file: Elsewhere(local.weights.file)}))


@pytest.fixture
def fetched(monkeypatch):
    """The tensors that were read from the model."""
    names, pieces = [], Weights.pieces
    monkeypatch.setattr(Weights, "pieces", lambda weights, name: (names.append(name), pieces(weights, name))[1])
    return names


def content_of(path, chunk=4096):
    """Return what llama.cpp reads from a span file, linked or not."""
    if path.suffix != SUFFIX:
        return path.read_bytes()
    reader, content, buffer = LinkedReader(LinkedFile.read(path)), bytearray(), memoryview(bytearray(chunk))
    while count := reader.read_into(buffer, len(content)):
        content += buffer[:count]
    reader.close()
    return bytes(content)


def span(runtime, layers, chunk=4096, *, may_link=True):
    file, lease = runtime.span_file(layers, may_link=may_link)
    content = content_of(file.path, chunk)
    lease.close()
    return content


def stored_names():
    return [name for path in span_files.root().rglob("*.gguf") for name, _ in span_files.tensors_in(path)]


@pytest.mark.faults("gguf")
def test_the_owner_of_a_file_stores_no_weights_and_gets_the_same_logits(local):
    np.testing.assert_array_equal(scores(local, range(1), range(1, 3), range(3, 4)), scores(local, range(4)))
    assert not list(span_files.root().rglob("*.gguf*"))


def test_a_moved_boundary_fetches_only_the_new_layers_and_moving_back_nothing(remote, fetched):
    remote.download(range(1))
    fetched.clear()
    remote.download(range(3))
    assert sorted(fetched) == sorted(name for name in remote.weights.places if name.startswith(("blk.1.", "blk.2.")))
    fetched.clear()
    for layers in (range(2), range(1, 3), range(1), range(3)):
        remote.download(layers)
    assert fetched == []


@pytest.mark.parametrize("seed", range(4))
def test_after_moves_and_evictions_a_span_reads_like_its_copy_and_no_layer_is_stored_twice(local, remote, seed, monkeypatch):
    chance = random.Random(seed)
    spans = [range(start, stop) for stop in range(1, 5) for start in range(stop) if stop - start < 4]
    moves = chance.choices(spans, k=6)
    with monkeypatch.context() as patch:
        patch.setattr(constants, "HF_HOME", constants.HF_HOME + "-copies")
        copies = {layers: span(local, layers, may_link=False) for layers in moves}
    for layers in moves:
        assert span(remote, layers, chunk=chance.choice([97, 4096, 1 << 20])) == copies[layers]
        names = [name for name in stored_names() if name.startswith("blk.")]
        assert len(names) == len(set(names))
        if chance.random() < 0.3:
            span_files._evict([(chance.choice(sorted(span_files.root().rglob("*.lock"))), 1)], 1, "at random")


def test_a_linked_span_keeps_its_files_and_peers_can_get_their_tensors(remote):
    remote.download(range(2))
    file, lease = remote.span_file(range(1, 3), may_link=True)
    before = content_of(file.path)
    span_files.remove_stale(-1)
    with pytest.raises(UsageError, match="small is in use"):
        remove_model("small")
    assert content_of(file.path) == before
    offered = {start for (_, start), _ in copies_in_spans(remote.weights, remote.cutter.cut)}
    assert remote.weights.places["blk.2.attn_q.weight"].tensor.start in offered
    assert [model.name for model in stored_models()] == ["small"]
    lease.close()
    span_files.remove_stale(-1)
    assert not list(span_files.root().iterdir())


def test_a_damaged_span_file_is_not_referred_to(remote, fetched):
    expected = span(remote, range(1, 3), may_link=False)
    span_files.remove_stale(-1)
    remote.download(range(3))
    (path,) = span_files.root().rglob("*.gguf")
    with path.open("r+b") as file:
        file.seek(span_files.places_in(path)["blk.1.attn_q.weight"].tensor.start)
        file.write(b"damage")
    fetched.clear()
    assert span(remote, range(1, 3)) == expected
    assert fetched == ["blk.1.attn_q.weight"]


@pytest.mark.sampled("gguf")
@pytest.mark.parametrize(("change", "words"), [("rewritten", "has changed since it was opened"), ("removed", "cannot read")])
def test_a_changed_source_leaves_a_running_span_alone_and_is_never_loaded(local, change, words):
    loaded, path = local.load(range(1, 3)), local.weights.file.path
    path.write_bytes(path.read_bytes()[:-64] + bytes(32)) if change == "rewritten" else path.unlink()
    loaded.reserve(16).close()
    loaded.context.worker.close()  # as after a crash
    for load_again in (lambda: loaded.reserve(16), lambda: local.load(range(2))):
        with pytest.raises(InvalidWeights, match=words) as caught:
            load_again()
        assert str(path) in str(caught.value)
        assert "\n" not in str(caught.value)


def test_a_source_that_changes_while_llama_cpp_reads_it_is_refused(local):
    file, lease = local.span_file(range(2), may_link=True)
    freed = []

    class Calls:
        declare, llama_model_free = staticmethod(lambda signatures: None), freed.append

        def llama_model_load_from_file_ptr(self, stream, params):
            os.truncate(local.weights.file.path, 100)
            return 7

    with pytest.raises(InvalidWeights, match="has changed"):
        linked_stream.load_model(Calls(), file.path, None)
    assert freed == [7]
    lease.close()


def test_a_full_disk_refuses_the_new_layers_in_one_line_and_keeps_the_old(remote, local, monkeypatch):
    file, serving = remote.span_file(range(2), may_link=True)
    before = content_of(file.path)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: shutil._ntuple_diskusage(10, 10, 0))
    with pytest.raises(StorageFull, match="layers 0:3 cannot be stored in"):
        remote.download(range(3))
    assert content_of(file.path) == before
    local.download(range(3))  # which needs no space for weights

    def no_space(descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", no_space)
    with pytest.raises(StorageFull, match=r"layers 1:4 cannot be stored in .* \(No space left on device\)"):
        local.download(range(1, 4))
    serving.close()
