"""A simulated model whose layers have the sizes of a real one."""

from dataclasses import dataclass
from functools import cached_property

from dsd_core.planning.memory.model_parts import Ends, LayerParts, ModelParts, ModelSize
from dsd_node.sizing import DEFAULT_SIZING
from testbed.simulation.model import FakeModel

MB = 10**6


@dataclass(frozen=True, kw_only=True)
class SizedModel(FakeModel):
    size: ModelSize
    """The size in MB, with the KV cache of the shortest context."""

    @cached_property
    def parts(self) -> ModelParts:
        cache, ends = DEFAULT_SIZING.least_context * self.token_bytes, self.size.ends
        layers = tuple(LayerParts(MB * layer - cache, token_bytes=self.token_bytes) for layer in self.size.layers)
        return ModelParts(layers, Ends(MB * ends.first, MB * ends.last, MB * ends.shared), common_bytes=MB * self.size.buffers)
