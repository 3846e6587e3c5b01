"""The `/set` command of the chat."""

import pytest

from dsd_client.cli.commands.chat.settings import SETTINGS, apply_set
from dsd_client.cli.commands.options import GenerationOptions
from dsd_client.swarm.config import ClientConfig
from dsd_core.errors import UsageError
from dsd_core.speculation.sampling.sampling import SamplingParams

OPTIONS = GenerationOptions(ClientConfig(), {}, {"top_k": 5}, limit=9, stop=())
MODEL = SamplingParams(temperature=0.6, top_k=20)


@pytest.mark.parametrize(
    ("typed", "sampling", "limit", "shown"),
    [
        ("temperature", {"top_k": 5}, 9, "temperature is 0.6"),
        ("temperature 0", {"top_k": 5, "temperature": 0}, 9, "temperature is 0.0"),
        ("parameter repeat_penalty 1.1", {"top_k": 5, "repetition_penalty": 1.1}, 9, "repetition_penalty is 1.1"),
        ("--top-k default", {}, 9, "top_k is 20"),
        ("max_new_tokens 50", {"top_k": 5}, 50, "max_new_tokens is 50"),
        ("num_predict default", {"top_k": 5}, None, "max_new_tokens is no limit"),
    ],
)
def test_a_setting_is_shown_changed_or_left_to_the_model(typed, sampling, limit, shown):
    options, described = apply_set(OPTIONS, MODEL, typed)
    assert (options.sampling, options.limit, described) == (sampling, limit, shown)


def test_set_alone_lists_every_setting():
    options, described = apply_set(OPTIONS, MODEL, "")
    assert (options, [line.split()[0] for line in described.splitlines()]) == (OPTIONS, list(SETTINGS))


@pytest.mark.parametrize(
    ("typed", "cause"),
    [
        ("colour red", "no setting colour"),
        ("system be brief", "/system TEXT"),
        ("temperature 0,7", "such as 0.7"),
        ("temperature nan", "at least 0"),
        ("top_k 1.5", "whole number"),
        ("seed -1", "between 0 and"),
        ("max_tokens 0", "at least 1"),
    ],
)
def test_a_wrong_name_or_value_is_refused_with_its_cause(typed, cause):
    with pytest.raises(UsageError, match=cause):
        apply_set(OPTIONS, MODEL, typed)
