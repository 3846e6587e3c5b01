"""A machine that asks for a longer context gives up layers, which must not shorten the swarm's context."""

from dataclasses import replace

import pytest

from dsd_core.errors import OutOfCapacity
from dsd_core.planning.memory.model_parts import Ends, ModelSize
from dsd_core.planning.memory.tiers import SpanEstimate, profile_of
from dsd_core.planning.partition.context_change import require_no_shorter_context
from dsd_core.planning.partition.members import SpanHolder, Speed

LAYERS = 12
SIZE = ModelSize((100,) * LAYERS, Ends(0, 0))


def machine(peer, span, memory, least_tokens=1000):
    """A layer's weights take 100 units of `memory`, and its KV cache one for each 100 tokens."""

    def tokens(length):
        return min(8192, 100 * (memory - 100 * length) // length)

    most = max(length for length in range(1, LAYERS + 1) if tokens(length) >= least_tokens)
    reach = bytes(min(most, LAYERS - start) for start in range(LAYERS))
    profile = profile_of(lambda layers: SpanEstimate(len(layers), tokens(len(layers))), reach)
    return SpanHolder(peer, span, Speed(0.001), reach, profile=profile)


def ask_for_8192_tokens(other_memory):
    before = [machine("a", range(6), 1000), machine("b", range(6, 12), other_memory)]
    after = [replace(machine("a", range(0), 1000, least_tokens=8192), is_serving=False), before[1]]
    require_no_shorter_context(before, after, SIZE, 8192)


def test_a_longer_context_on_one_machine_is_refused_if_it_shortens_that_of_the_swarm():
    with pytest.raises(OutOfCapacity, match="would fall from about 6,666 to 4,285 tokens; add a machine"):
        ask_for_8192_tokens(other_memory=1000)


@pytest.mark.parametrize("other_memory", [1200, 1300], ids=["longer", "as long as wanted"])
def test_it_is_granted_if_the_other_machine_has_the_memory(other_memory):
    ask_for_8192_tokens(other_memory)
