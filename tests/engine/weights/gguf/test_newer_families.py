"""The version of llama.cpp that a family needs, and the sizes of looped layers, from headers alone."""

import pytest

from dsd_core.errors import InvalidWeights, UnsupportedModel
from dsd_engine.llama_cpp.native.layouts import RELEASES
from dsd_engine.llama_cpp.planning.blank_weights import head_layers
from dsd_engine.weights.gguf.cuts import Cutter
from dsd_engine.weights.gguf.families import FAMILIES
from dsd_engine.weights.gguf.format import TensorShape
from dsd_engine.weights.gguf.hyperparameters import Hyperparameters
from dsd_engine.weights.gguf.llama_version import ANY_VERSION, V1_0, LlamaVersion
from tests.engine.weights.gguf.tiny_models import BASE, F8, F32, INKLING2_LOOP, LFM3, SINCE_1_0


def cutter_of(architecture, settings, layers=8, tensor_type=F32):
    model = Hyperparameters(architecture, {**BASE, "block_count": layers, **settings}, {}, "model.gguf")
    names = [f"blk.{layer}.{name}.weight" for layer in range(layers) for name in ("attn_output", "attn_post_conv")]
    return Cutter(model, dict.fromkeys([*names, "token_embd.weight"], TensorShape(tensor_type, (32, 32))))


def test_versions_compare_by_their_numbers():
    builds = ["llama.cpp 3c585b3", "llama.cpp 0.6.0-dev (wheel)", "1.0.0-dev", "llama.cpp 1.2.0 (b1, cpu)", "llama.cpp 1.10.3"]
    versions = list(map(LlamaVersion.of, builds))
    assert list(map(str, versions)) == ["0.0", "0.6", "1.0", "1.2", "1.10"]
    assert versions == sorted(set(versions))


def test_a_supported_release_has_every_family():
    newest = max(LlamaVersion.of(release.llama) for release in RELEASES)
    assert max(family.min_version for family in FAMILIES.values()) <= newest
    assert {name for name, family in FAMILIES.items() if family.min_version >= V1_0} == set(SINCE_1_0)


def test_a_model_needs_the_version_of_its_architecture_or_of_its_tensor_type():
    assert cutter_of("llama", {}).newest_feature == ("llama", ANY_VERSION)
    assert cutter_of("llama", {}, tensor_type=F8).newest_feature == ("F8_E4M3", V1_0)
    assert cutter_of("inkling2_loop", INKLING2_LOOP, tensor_type=F8).newest_feature == ("inkling2_loop", V1_0)


def test_the_caches_of_further_runs_lie_with_the_last_layer():
    looped, once = (cutter_of("inkling2_loop", {**INKLING2_LOOP, "loop.count": runs}) for runs in (3, 1))
    for of_loop, own in ((looped.position_bytes, once.position_bytes), (looped.state_bytes, once.state_bytes)):
        assert of_loop == [*own[:-1], own[-1] + 2 * sum(own[2:6])]
    assert looped.widest_position_bytes == max(once.position_bytes)


def test_the_lm_head_is_a_smaller_share_of_a_pass_with_further_runs():
    cutters = [cutter_of("inkling2_loop", {**INKLING2_LOOP, "loop.count": runs}) for runs in (1, 3)]
    assert list(map(head_layers, cutters)) == [1 / 2, 1 / 4]


@pytest.mark.parametrize("damage", [{"loop.count": 0}, {"loop.count": 2**32 - 1}, {"loop.end": 9}, {"loop.start": 6}])
def test_an_impossible_loop_is_refused(damage):
    with pytest.raises(InvalidWeights, match=r"its loop of .* is impossible"):
        cutter_of("inkling2_loop", {**INKLING2_LOOP, **damage})


def test_a_listed_architecture_without_causal_attention_is_refused():
    with pytest.raises(UnsupportedModel, match="lfm3 does not generate text token by token"):
        cutter_of("lfm3", {**LFM3, "attention.causal": False}, layers=10)
