"""The models that a swarm can switch to without a download, from the layers that each of its nodes has kept."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from dsd_core.membership.orders import OrderedModel
from dsd_core.membership.record import is_same_model
from dsd_core.planning.partition.flow import HeldSpan
from dsd_core.planning.partition.placement import uncovered_layers

MAX_STORED_MODELS = 32


@dataclass(frozen=True, slots=True)
class StoredSpan:
    """The layers of a model that a node served last."""

    model: OrderedModel
    layers: range
    """The stored layers; empty if their files have been deleted or replaced."""
    num_layers: int
    context_tokens: int
    """The longest request that the span had memory for."""
    max_positions: int
    model_bytes: int
    architecture: str
    quantisation: str
    loaded_at: int
    """A Unix time."""

    def within(self, memory_bytes: float) -> "StoredSpan":
        """Return the span without its layers if their share of the weights alone exceeds `memory_bytes`."""
        weight_bytes = self.model_bytes * len(self.layers) / self.num_layers
        return self if weight_bytes <= memory_bytes else replace(self, layers=range(0))


@dataclass(frozen=True, slots=True)
class StoredModel:
    """A model of which the swarm has layers."""

    description: StoredSpan
    """The founder's entry, whose name and sizes count."""
    missing_layers: int
    context_tokens: int

    @property
    def model(self) -> OrderedModel:
        return self.description.model


def stored_models(founders: Sequence[StoredSpan], others: Iterable[StoredSpan]) -> list[StoredModel]:
    """Return the models that the founder has served, and of which any node has layers, in the founder's order."""
    spans, found = [*founders, *others], []
    for own in founders:
        same = (span for span in spans if is_same_model(span.model, own.model) and span.num_layers == own.num_layers)
        if kept := [span for span in same if span.layers]:
            missing = uncovered_layers(own.num_layers, [HeldSpan(span.layers, 1.0) for span in kept])
            found.append(StoredModel(own, missing, _context_tokens(own.num_layers, kept)))
    return found


def _context_tokens(num_layers: int, spans: Sequence[StoredSpan]) -> int:
    """Return the longest context of a pipeline of `spans`, or the shortest of any span if they form none."""
    contexts = [(span.layers, span.context_tokens or span.max_positions) for span in spans]
    longest_to = {0: max(tokens for _, tokens in contexts)}
    for layers, tokens in sorted(contexts, key=lambda each: each[0].start):
        longest_to[layers.stop] = max(longest_to.get(layers.stop, 0), min(tokens, longest_to.get(layers.start, 0)))
    return longest_to.get(num_layers) or min(tokens for _, tokens in contexts)
