"""A seed keeps its text: over a real vocabulary, with and without masks, the sampler chooses what release 60bcc9ec chose."""

import zlib

import numpy as np
import pytest

from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_engine.model.sampler import Sampler

VOCABULARY = 151_937
RANKS = np.arange(VOCABULARY) * 7919 % VOCABULARY
ROWS = [(24 - exponent * np.log(RANKS + 3)).round(2).astype(np.float32) for exponent in (1.2, 1.7, 4)]
"""Zipf's law, from a flat row to a confident one. Rounding adds ties, and hides the differences between libraries."""
MASKS = [None, *(np.packbits(each, bitorder="little") for each in (RANKS % 97 > 0, RANKS % 3 == 1, RANKS % 50_000 == 9))]
RELEASED = [
    ({"temperature": 0}, 3034869365),
    ({"temperature": 1}, 3889470408),
    ({"temperature": 1, "top_p": 0.95}, 3251598540),
    ({"temperature": 0.55, "top_p": 0.999}, 3561457377),
    ({"temperature": 0.7, "top_p": 0.8, "top_k": 20, "presence_penalty": 1.5}, 3799028255),
    ({"temperature": 1.5, "top_k": 3000, "logit_bias": ((0, 50.0),)}, 314148728),
    ({"temperature": 0.8, "min_p": 0.05, "repetition_penalty": 1.3}, 2409880684),
]
"""Sampling parameters, and the checksum of the release's `top_tokens` for them."""


def top_tokens(settings):
    sampler = Sampler(ChoiceRule(SamplingParams(**settings, seed=2**63 + 5), top_count=4))
    cases = [(row, mask) for row in ROWS for mask in MASKS] * 3
    verdicts = [sampler.sample(1, row, position, np.array([0, 7]), mask) for position, (row, mask) in enumerate(cases)]
    return [[verdict.choice, *(each.token for each in verdict.top)] for verdict in verdicts]


@pytest.mark.parametrize(("settings", "checksum"), RELEASED)
def test_a_seed_gives_the_released_tokens(settings, checksum):
    assert zlib.crc32(str(top_tokens(settings)).encode()) == checksum


def test_a_mask_leaves_the_logits_unchanged():
    row = ROWS[0].copy()
    assert RANKS[Sampler(ChoiceRule(SamplingParams())).sample(1, row, 0, np.array([0]), MASKS[1]).choice] == 1
    assert (row == ROWS[0]).all()
