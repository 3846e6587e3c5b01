"""A span of a GGUF model as a file of its own, which llama.cpp loads like any model."""

from dataclasses import dataclass
from pathlib import Path

from dsd_engine.weights.gguf.draft_heads import HeadFile
from dsd_engine.weights.gguf.families import PLAIN, Family


@dataclass(frozen=True, slots=True)
class SpanFile:
    """A GGUF file holding a span of layers: its path, its sizes, and where hidden states enter and leave the graph."""

    path: Path
    layers: range
    num_layers: int
    """Number of layers in the full model."""
    hidden_size: int
    vocab_size: int
    """Vocabulary size of the full model. The file of a middle span has only one embedding row."""
    max_positions: int
    position_bytes: int
    """KV cache bytes per token, summed over the span's layers."""
    weight_bytes: int
    entry: str
    """Name of the graph tensor that incoming hidden states overwrite; "" in the first span or if they enter as embeddings."""
    exit: str
    """Name of the graph tensor that holds the outgoing hidden states; "" in the last span."""
    state_bytes: int = 0
    """Bytes of one sequence's recurrent state, summed over the span's layers."""
    family: Family = PLAIN
    window: int = 0
    """The sliding window in tokens if the span has layers that evict older tokens, else 0."""
    window_position_bytes: int = 0
    """The part of `position_bytes` that belongs to those layers."""
    layer_weight_bytes: tuple[int, ...] = ()
    """GPU bytes of each layer's weights. The last includes the tensors outside the layers."""
    layer_cache_bytes: tuple[int, ...] = ()
    """Each layer's KV cache bytes at the planned size, or else for a typical session."""
    host_weight_bytes: int = 0
    """The part of `weight_bytes` that stays in host memory although the span runs on a GPU."""
    holes: tuple[str, ...] = ()
    """Names of the tensors that the span never reads, and that need no memory."""
    on_host: tuple[str, ...] = ()
    """Names of the tensors that are neither offloaded nor repacked, because the span skips the LM head."""
    stored_layers: int = 0
    """The layers that llama.cpp counts in the file, MTP layers included; 0 if they are just the span's."""
    repeated_layers: int = 0
    """The further runs of looped layers, which llama.cpp counts as layers after the stored ones."""
    inseparable_layers: int = 1
    """The number of final layers that must lie on one device."""
    lazy_bytes: int = 0
    """The bytes of lookup tables that llama.cpp reads from the disk row by row. They are not part of `weight_bytes`."""
    head: HeadFile | None = None
    yarn: tuple[float, int] | None = None
    """The factor and the original context length of a YaRN that is added. The file is the same with and without it."""
    max_blas_features: int = 0
    """The most output features of a matrix that BLAS may multiply by; 0 if the span runs without BLAS."""

    @property
    def starts(self) -> bool:
        return self.layers.start == 0

    @property
    def ends(self) -> bool:
        return self.layers.stop == self.num_layers
