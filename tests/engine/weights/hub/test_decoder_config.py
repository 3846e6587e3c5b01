"""A config's spellings resolve to one model, which is that of transformers wherever it reads them right."""

import copy

import pytest

from dsd_core.errors import UnsupportedModel
from dsd_engine.pytorch.families import FAMILIES
from dsd_engine.weights.hub.decoder_config import FULL, LAYER_TYPE_SPELLINGS, SLIDING, decoder_settings

LINEAR = {"rope_type": "linear", "factor": 8.0}
LONGROPE = {"type": "longrope", "short_factor": [1.0] * 48, "long_factor": [2.0] * 48}
SAVED = {"rope_type": "default", "rope_theta": 1e6}


def built(settings):
    """Return the config that transformers builds, which may change the settings that it is given."""
    from transformers import AutoConfig

    return AutoConfig.for_model(**copy.deepcopy(settings))


@pytest.mark.faults("core")
@pytest.mark.parametrize("family", FAMILIES)
def test_a_saved_config_and_an_empty_one_keep_their_meaning(family):
    default = built({"model_type": family})
    for settings in ({"model_type": family}, default.to_dict()):
        resolved = built(decoder_settings(settings, "acme/Kelp")).rope_parameters
        assert resolved.items() <= default.rope_parameters.items()
        assert resolved.keys() >= default.rope_parameters.keys() - {"type"}


@pytest.mark.faults("core")
@pytest.mark.parametrize(
    "settings",
    [
        {"model_type": "llama", "rope_theta": 5e5, "rope_scaling": None},
        {"model_type": "llama", "rope_scaling": LINEAR},
        {"model_type": "glm4", "rope_theta": 5e5, "partial_rotary_factor": 0.25},
        {"model_type": "gpt_neox", "rotary_emb_base": 500, "rotary_pct": 0.5, "rope_theta": 500},
        {"model_type": "minimax_m2", "rope_theta": 5e5, "rotary_dim": 64},
        {"model_type": "phi3", "original_max_position_embeddings": 2048, "rope_scaling": LONGROPE},
        {"model_type": "gemma3_text", "rope_theta": 5e5, "rope_local_base_freq": 500.0, "rope_scaling": LINEAR},
        {"model_type": "olmo3", "rope_theta": 5e5, "rope_scaling": LINEAR},
    ],
    ids=lambda settings: settings["model_type"],
)
def test_a_config_of_transformers_4_keeps_its_meaning(settings):
    expected = built(settings).rope_parameters
    expected.pop("type", None)
    assert built(decoder_settings(settings, "acme/Kelp")).rope_parameters == expected


@pytest.mark.faults("core")
@pytest.mark.parametrize("family", FAMILIES)
def test_a_stated_base_keeps_the_scaling_that_a_family_has_by_default(family):
    settings = {"model_type": family, "rope_theta": 5e5}
    resolved = built(decoder_settings(settings, "acme/Kelp"))
    assert resolved.rope_parameters.get("rope_type") == built(settings).rope_parameters.get("rope_type")


@pytest.mark.parametrize("family", FAMILIES)
def test_an_added_scaling_keeps_the_saved_base(family):
    has_layer_types = family in LAYER_TYPE_SPELLINGS
    saved = {FULL: SAVED, SLIDING: SAVED} if has_layer_types else SAVED
    resolved = decoder_settings({"model_type": family, "rope_parameters": saved, "rope_scaling": LINEAR}, "acme/Kelp")
    expected = {FULL: SAVED | LINEAR, SLIDING: SAVED} if has_layer_types else SAVED | LINEAR
    assert resolved == {"model_type": family, "rope_parameters": expected}


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"rope_parameters": LINEAR, "rope_scaling": {"type": "yarn"}}, "'linear' for rope_parameters.rope_type, but 'yarn'"),
        ({"rope_parameters": LINEAR, "rope_scaling": {"factor": 2}}, "but 2 for rope_scaling.factor"),
        ({"rope_scaling": {"type": "yarn", "rope_type": "linear"}}, "but 'linear' for rope_scaling.rope_type"),
        ({"rope_scaling": {"factor": 2}}, "rope_scaling.factor, but no type"),
        ({"rope_scaling": "yarn"}, "make that a JSON object"),
        ({"rope_parameters": {FULL: SAVED}}, "several RoPE configurations"),
        (
            {"rope_scaling": {"type": "yarn", "original_max_position_embeddings": 8}, "original_max_position_embeddings": 9},
            "but 9 for original_max_position_embeddings",
        ),
        ({"model_type": "gpt_neox", "rope_parameters": SAVED, "rotary_emb_base": 5}, "but 5 for rotary_emb_base"),
        ({"model_type": "gemma3_text", "rope_parameters": SAVED}, "for no type of layer"),
        ({"model_type": "gemma3", "text_config": {}, "rope_scaling": LINEAR}, "move it into text_config"),
    ],
)
def test_a_config_with_two_meanings_or_none_is_refused(settings, cause):
    with pytest.raises(UnsupportedModel, match=f"^the config.json of acme/Kelp has .*{cause}"):
        decoder_settings({"model_type": "llama", **settings}, "acme/Kelp")
