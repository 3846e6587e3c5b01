"""A fine-tune is never taken for its base model: not by the span cache, and not by peers."""

import os
import shutil
import signal
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from huggingface_hub import constants

from dsd_client.swarm.peers.stage import require_model
from dsd_core.address import Address
from dsd_core.errors import InvalidWeights, NotCovered, PeerLost, Refused
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.loader.find import find_model
from dsd_engine.model.shape import ModelShape
from dsd_engine.weights.gguf.format import read_header
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.hub import safetensors_header
from dsd_engine.weights.hub.checksums import CHECKSUMS
from dsd_engine.weights.hub.fingerprint import MAX_SAMPLES, fingerprint, sampled_tensors
from testbed.simulation.world import simulated
from tests.conftest import LAYERS, TinyModel
from tests.engine.weights.gguf.hub import CHECKPOINT, serving
from tests.engine.weights.gguf.small_model import write_model
from tests.engine.weights.gguf.test_hub import span_file
from tests.swarm_client import swarm_client

GGUF_TYPES = {"F16": 1, "Q4_0": 2, "Q8_0": 8}
CONVERTED = ["safetensors:F16", "safetensors:Q8_0"]
SPAN = range(2)


@dataclass
class Stored:
    """A directory with one weight file."""

    path: Path
    suffix: str

    def find(self):
        return find_model(f"{self.path.parent}{self.suffix}")

    def tensors(self):
        if self.path.suffix == ".gguf":
            return read_header(LocalFile.open(self.path)).tensors
        return safetensors_header.read_header(self.path)

    def copy(self, directory):
        return Stored(shutil.copytree(self.path.parent, directory) / self.path.name, self.suffix)

    def tune(self, *names, nbytes=None):
        """Flip signs in place, and keep the file's size and modification time."""
        content, before = bytearray(self.path.read_bytes()), self.path.stat()
        for name, tensor in self.tensors().items():
            if any(part in name for part in names):
                for offset in range(3, nbytes or tensor.nbytes, 4):
                    content[tensor.start + offset] ^= 0x80
        self.path.write_bytes(content)
        os.utime(self.path, ns=(before.st_atime_ns, before.st_mtime_ns))
        return self


@pytest.fixture
def base(request, target, tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HOME", str(tmp_path / "home"))
    if request.param in GGUF_TYPES:
        path = write_model(tmp_path / "base" / f"m-{request.param}.gguf", kind=GGUF_TYPES[request.param])
        return Stored(path, f":{request.param}")
    return Stored(target.directory / "model.safetensors", request.param.removeprefix("safetensors")).copy(tmp_path / "base")


every_format = pytest.mark.parametrize("base", [*GGUF_TYPES, *CONVERTED, "safetensors"], indirect=True)
with_span_files = pytest.mark.parametrize("base", [*GGUF_TYPES, *CONVERTED], indirect=True)


@pytest.mark.sampled("gguf")
@every_format
def test_the_fingerprint_covers_every_kind_of_tensor(base):
    shapes = [base.find().shape]
    for name in base.tensors():
        if ".1." in name or not any(map(str.isdigit, name)):
            shapes.append(base.tune(name).find().shape)
    assert len({shape.manifest_hash for shape in shapes}) == 1
    assert len({shape.fingerprint for shape in shapes}) == len(shapes) > 10


@pytest.mark.sampled("gguf")
@every_format
def test_the_hub_gives_the_same_fingerprint_and_is_sampled_once(base, tmp_path, monkeypatch):
    with serving(base.path.parent, tmp_path / "home", monkeypatch) as hub:
        assert find_model(CHECKPOINT + base.suffix).shape == base.find().shape
        assert len(hub.ranges) < 60
        hub.requests.clear()
        assert find_model(CHECKPOINT + base.suffix).shape == base.find().shape
        assert hub.requests == []


def test_samples_do_not_grow_with_layers_and_experts():
    names = [f"layers.{layer}.experts.{expert}.w{part}" for layer in range(61) for expert in range(64) for part in (1, 2, 3)]
    chosen = sampled_tensors(names)
    assert [int(name.split(".")[1]) for name in chosen] == [0, 15, 30, 45, 60] * 3
    assert sampled_tensors(reversed(names)) == chosen
    assert len(sampled_tensors(f"kind{number}" for number in range(1000))) == MAX_SAMPLES


def test_the_fingerprint_is_stable_across_releases():
    assert fingerprint([f"blk.{layer}.ffn_down.weight" for layer in range(30)], str.encode).startswith("41ac89dc9fbdedd3")


@with_span_files
@pytest.mark.parametrize("in_place", [False, True])
def test_a_change_that_no_sample_covers_gets_its_own_span(base, tmp_path, in_place):
    model = base.find()
    cached = span_file(model, SPAN).read_bytes()
    tuned = (base if in_place else base.copy(tmp_path / "tuned")).tune("ffn_down", "down_proj", "embed_tokens", nbytes=4)
    assert tuned.find().shape.manifest_hash == model.shape.manifest_hash
    served = span_file(replace(tuned.find(), shape=model.shape), SPAN).read_bytes()
    assert served != cached
    shutil.rmtree(constants.HF_HOME)
    assert served == span_file(tuned.find(), SPAN).read_bytes()


@pytest.mark.faults("gguf")
@pytest.mark.parametrize("base", ["Q4_0", "safetensors:Q8_0"], indirect=True)
def test_a_span_from_the_hub_follows_its_file_and_not_the_commit(base, tmp_path, monkeypatch):
    with serving(base.path.parent, tmp_path / "home", monkeypatch) as hub:
        first = span_file(find_model(CHECKPOINT + base.suffix), SPAN)
        assert span_file(find_model(CHECKPOINT + base.suffix, hub.upload(base.path.parent)), SPAN) == first
        tuned = base.copy(tmp_path / "tuned").tune("ffn_down", "down_proj")
        served = span_file(find_model(CHECKPOINT + base.suffix, hub.upload(tuned.path.parent)), SPAN).read_bytes()
        assert served == span_file(tuned.find(), SPAN).read_bytes() != first.read_bytes()


@every_format
def test_a_file_replaced_between_lookup_and_loading_is_refused(base):
    model = base.find()
    base.tune("ffn_down", "down_proj")
    with pytest.raises(InvalidWeights, match="has changed since it was opened; restart"):
        span_file(model, SPAN) if base.suffix else model.runtime("cpu").load(SPAN)


@with_span_files
def test_a_span_is_cut_only_from_a_file_that_passes_its_checksum(base):
    span_file(base.find(), SPAN)
    (base.path.parent / CHECKSUMS).write_text(f"{'0' * 64}  {base.path.name}\n")
    with pytest.raises(InvalidWeights, match="is damaged: its SHA-256"):
        span_file(base.find(), SPAN)


@pytest.mark.parametrize("base", ["safetensors"], indirect=True)
@simulated
async def test_a_fine_tune_shares_no_pipeline_with_its_base(base, target, new_swarm):
    tuned = TinyModel(target.model, base.tune("o_proj", "down_proj").path.parent)
    await new_swarm.start(target, range(2))
    await new_swarm.start(tuned, range(2, LAYERS))
    with pytest.raises((Refused, NotCovered)):
        await swarm_client(new_swarm.addresses, str(target), "none").__aenter__()


def test_a_stage_without_a_fingerprint_is_judged_by_its_manifest():
    shape, address = ModelShape("ab" * 32, 4, 32, 320, 512, fingerprint="cd" * 32), Address("127.0.0.1", 1)
    said = stage_pb2.DescribeResponse(manifest_hash=b"\xab" * 32, num_layers=4, hidden_size=32, vocab_size=320)
    require_model(said, address, shape)
    said.fingerprint = b"\xef" * 32
    with pytest.raises(Refused, match="same architecture, different weights"):
        require_model(said, address, shape)


@pytest.mark.faults("gguf")
def test_a_crashed_worker_does_not_reload_a_replaced_file(tmp_path):
    pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")
    stored = Stored(write_model(tmp_path / "m.gguf", {"tokenizer.ggml.model": "none", "llama.vocab_size": 48}), "")
    with closing(stored.find().runtime("cpu").load(range(LAYERS))) as span:
        stored.tune("ffn_down")
        os.kill(span.context.worker.pid, signal.SIGKILL)
        with pytest.raises(PeerLost):
            span.use_few_cores()
        with pytest.raises(InvalidWeights, match="has changed since it was opened"):
            span.reserve(8)
