"""Two cards, experts in host memory, the expert cache and images on the emulated CUDA card. The weights are random."""

from contextlib import ExitStack, closing

import numpy as np
import pytest

from dsd_core.sizes import MIB
from dsd_engine.llama_cpp.ipc.process import gpus_of
from dsd_engine.llama_cpp.projector.gpu_place import HEADROOM_BYTES
from dsd_engine.llama_cpp.projector.source import find_projector
from dsd_engine.llama_cpp.source import find
from dsd_engine.loader.find import find_model
from dsd_engine.model.output_error import relative_error
from testbed.emulation.cuda.cards import Cards
from tests.faults.cuda.rounds import steady_logits
from tests.faults.depth import test_expert_cache as expert_cache
from tests.faults.depth import tiny_mixtures
from tests.faults.gguf.test_gpu_placement import test_random_trees_give_the_cpus_logits  # noqa: F401
from tests.faults.gguf.test_vulkan import ROUNDING
from tests.faults.images import tiny_vision
from tests.faults.images.tiny_projectors import write_pair
from tests.faults.images.whole_model import LENGTH


@pytest.fixture
def gpus(backend, tmp_path):
    with Cards(tmp_path / "cards", backend, count=2).entered():
        yield [gpu.name for gpu in gpus_of(backend)]


def test_a_span_on_the_second_card_leaves_the_first_one_alone(backend, miniature, tmp_path):
    """The first card is spared only without weights in pinned memory, which llama.cpp assigns to the first card."""
    with Cards(tmp_path / "cards", backend, count=2, is_dry=True).entered() as cards:
        miniature.runtime("cuda:1").load(range(4)).close()
    counts = cards.take_counts()
    assert (counts.contexts, set(counts.peak_bytes)) == ({1}, {1})


@pytest.mark.parametrize(("family", "expert_type", "share"), [("qwen35moe", "Q4_0", 0.0), ("qwen3moe", "F32", 0.95)])
def test_cached_experts_give_the_logits_of_resident_ones(family, expert_type, share, card, tmp_path, caplog):
    """The CPU computes `share` of the misses. It would quantise activations in another way, so it then gets F32."""
    source = find(str(tiny_mixtures.write(family, expert_type, tmp_path / "mixture.gguf")))
    runtime = source.runtime("cuda")
    with ExitStack() as spans:
        chain = [spans.enter_context(expert_cache.load(runtime, half, share=share)) for half in expert_cache.HALVES]
        whole = spans.enter_context(closing(runtime.load(expert_cache.WHOLE)))
        np.testing.assert_allclose(steady_logits(chain), steady_logits([whole]), atol=ROUNDING)
        assert all(stats.hits and stats.misses for stats in map(expert_cache.counted, chain))
    assert not expert_cache.warnings(caplog)


@pytest.mark.parametrize("family", ["qwen35", "qwen3vl", "gemma3"])
@pytest.mark.rotating
def test_image_rows_through_two_halves_give_llama_cpps_logits_on_the_cpu(family, backend, tmp_path, monkeypatch):
    with tiny_vision.tiny_models(tmp_path) as model_of:
        model = model_of(family)
        with Cards(tmp_path / "card", backend).entered() as card:
            monkeypatch.setattr(tiny_vision, "PROCESSOR", *gpus_of(backend))
            with model.chain(model.halves[1].start) as chain:
                logits = tiny_vision.Session(chain, model.prompts["main"]).prefill(0, LENGTH)
    assert card.take_counts().kernels
    assert model.error("main", logits) < ROUNDING


def test_the_projector_encodes_like_the_cpu_with_resident_and_with_uploaded_weights(backend, tmp_path):
    model, _ = write_pair("qwen3vl", tmp_path)
    pixels = np.random.default_rng(0).integers(0, 256, (128, 128, 3), np.uint8)

    def encode(mib):
        card = Cards(tmp_path / f"card-{mib}", backend, mib=mib)
        with card.entered(), closing(find_projector(find_model(str(model)))) as projector:
            projector.load()
            projector.split(pixels)
            card.take_counts()
            return projector.encode(1), card.take_counts()

    headroom = HEADROOM_BYTES // MIB
    (on_cpu, idle), (uploaded, uploading), (resident, computing) = map(encode, (headroom - 1, headroom, 2 * headroom))
    assert idle.kernels == 0 < computing.kernels
    assert uploading.copies > 2 * computing.copies
    assert max(relative_error(each, on_cpu) for each in (resident, uploaded)) < 0.01
