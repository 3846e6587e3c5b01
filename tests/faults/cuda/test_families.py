"""Each family's tiny model in two halves on the emulated CUDA card, with replayed graphs and rejected drafts."""

from contextlib import ExitStack, closing

import numpy as np
import pytest

from tests.engine.llama_cpp.recurrent.tiny_hybrid import tiny_hybrid
from tests.faults.cuda.rounds import steady_logits
from tests.faults.gguf.test_vulkan import CATALOGUE, ROUNDING
from tests.faults.gguf.test_vulkan_outliers import assert_choices_differ_only_at_near_ties, tracing

ROUNDING_BY_FAMILY = {"gemma4-moe": 0.07}
"""Gemma 4's experts err by up to 0.048 against a CPU with AVX2, and 0.052 with AVX-512. Their logits spread by 1.0."""


def logits_with_the_cards_choices(source, folder):
    """Return the CPU's logits if it takes the card's experts and tokens, wherever rounding has decided a near tie."""
    for device, name in (("cuda", "replay"), ("cpu", "replayed")):
        with tracing(source, device, folder, name) as whole:
            logits = steady_logits([whole])
    assert_choices_differ_only_at_near_ties(folder)
    return logits


@pytest.mark.parametrize("family", CATALOGUE)
@pytest.mark.rotating
def test_two_halves_give_the_logits_of_the_whole_model_on_the_card_and_on_the_cpu(family, card, tmp_path):
    with tiny_hybrid(family, tmp_path) as model, ExitStack() as spans:
        runtime = model.source.runtime("cuda")
        whole, *halves = (spans.enter_context(closing(runtime.load(layers))) for layers in (model.layers, *model.halves))
        on_card, on_cpu = steady_logits([whole]), steady_logits([model.whole])
        card.take_counts()
        found = steady_logits(halves)
        counts = card.take_counts()
        if abs(found - on_cpu).max() >= ROUNDING:
            on_cpu = logits_with_the_cards_choices(model.source, tmp_path)
    print(f"{family}: {abs(found - on_cpu).max():.4f} from the CPU, {abs(found - on_card).max():.4f} from the whole model")
    assert (len(halves), counts.errors) == (2, [])
    assert counts.graph_launches > counts.captures > 0, "no graph was replayed"
    assert on_cpu.std() > 0.3, "flat logits would hide a wrong cut"
    np.testing.assert_allclose(found, on_card, atol=1e-4)
    np.testing.assert_allclose(found, on_cpu, atol=ROUNDING_BY_FAMILY.get(family, ROUNDING))
