"""A model as the memory planner sees it: the bytes of each part that can be placed on its own."""

from dataclasses import dataclass

from dsd_core.pipelines.memory.layout import PASS_ROWS
from dsd_core.pipelines.partition.placement import ModelSize


@dataclass(frozen=True, slots=True)
class Ends:
    """The bytes that a span needs because it holds the model's first layer, or its last."""

    first: int = 0
    last: int = 0
    shared: int = 0
    """The part that both include, and that a span with both ends stores once."""

    def nbytes(self, *, starts: bool, ends: bool) -> int:
        return self.first * starts + self.last * ends - self.shared * (starts and ends)


@dataclass(frozen=True, slots=True)
class LayerParts:
    """The bytes of one layer."""

    weights: int
    """Its weights, without the routed experts."""
    experts: int = 0
    token_bytes: int = 0
    """Its KV cache for one token, if it attends to all tokens."""
    window_token_bytes: int = 0
    """The same if it evicts the tokens that leave its sliding window."""
    session_bytes: int = 0
    """The recurrent states of one session."""


@dataclass(frozen=True, slots=True)
class ModelParts:
    """The bytes of a model's parts. All of them follow from its header."""

    layers: tuple[LayerParts, ...]
    cpu_ends: Ends
    """The host memory of the embedding, the LM head and the logits, without a GPU."""
    host_ends: Ends = Ends()
    """The same beside a GPU."""
    gpu_head: int = 0
    """The GPU memory of the LM head and the logits."""
    idle_gpu_head: int = 0
    """The GPU memory of an LM head that a first span does not use, but needs if it has weights in host memory."""
    active_share: float = 1.0
    """The share of the routed experts that one token reads."""
    window_tokens: int = 0
    """The most tokens that a session holds in a layer with a sliding window."""
    common_bytes: int = 0
    """The tensors and buffers that every span has on each of its devices."""
    row_bytes: int = 0
    """The activations of one row of a forward pass."""
    upload_bytes: int = 0
    """The GPU buffer into which a large pass copies weights from host memory."""
    input_bytes: int = 0
    """One token's hidden states. Sessions save them in host memory for a replay, and frames queue there."""
    max_saved_inputs: int | None = None
    """The most inputs that a session saves; None if it saves all."""
    refused: frozenset[range] = frozenset()

    @classmethod
    def of_sizes(cls, bare: ModelSize, filled: ModelSize, tokens: int) -> "ModelParts":
        """Describe a model on one device, from its sizes without a KV cache and with one of `tokens` tokens."""
        pairs = zip(bare.layers, filled.layers, strict=True)
        layers = tuple(LayerParts(weights, token_bytes=(more - weights) // tokens) for weights, more in pairs)
        ends = Ends(bare.embedding, bare.head, bare.head if bare.is_tied else bare.shared)
        return cls(layers, ends, common_bytes=bare.buffers, refused=bare.refused)

    def cache_bytes(self, layer: LayerParts, tokens: int, sessions: int, pass_rows: int = PASS_ROWS) -> int:
        """Return the KV cache and states in `layer` of `sessions` sessions that hold `tokens` tokens altogether."""
        in_windows = min(tokens, sessions * self.window_tokens + max(0, pass_rows - PASS_ROWS))
        states = layer.session_bytes * sessions * (tokens > 0)
        return layer.token_bytes * tokens + layer.window_token_bytes * in_windows + states

    def saved_input_bytes(self, tokens: int, sessions: int) -> int:
        return self.input_bytes * (tokens if self.max_saved_inputs is None else min(tokens, sessions * self.max_saved_inputs))
