"""A model as the memory planner sees it: the bytes of each part that can be placed on its own."""

from dataclasses import dataclass
from statistics import fmean

from dsd_core.planning.memory.layout import PASS_ROWS


@dataclass(frozen=True, slots=True)
class Ends:
    """The bytes that a span needs because it holds the model's first layer, or its last."""

    first: int = 0
    last: int = 0
    shared: int = 0
    """The part that both include, and that a span with both ends stores once."""

    def nbytes(self, *, starts: bool, ends: bool) -> int:
        if starts:
            return self.first + self.last - self.shared if ends else self.first
        return self.last if ends else 0


@dataclass(frozen=True, slots=True)
class LayerParts:
    """The bytes of one layer."""

    weights: int
    """The layer's weights, without the routed experts. Under PyTorch on CUDA, also the tensors that its graphs keep."""
    experts: int = 0
    token_bytes: int = 0
    """The layer's KV cache for one token, if it attends to all tokens."""
    window_token_bytes: int = 0
    """The layer's KV cache for one token, if it evicts the tokens that leave its sliding window."""
    session_bytes: int = 0
    """The recurrent states of one session that lie with the layer."""
    host_session_bytes: int = 0
    """The checkpoints of one session, if the layer lies in a GPU's own memory."""
    feed_forward: int = 0
    """The part of a dense layer's `weights` that can lie in host memory while the layer attends on a GPU."""
    snapshot_bytes: int = 0
    """One recurrent state, if llama.cpp can keep snapshots of it."""


@dataclass(frozen=True, slots=True)
class ModelSize:
    """The sums of `ModelParts` for one workload on one device, if nothing spills. Only `MemoryPlanner` says what fits."""

    layers: tuple[int, ...]
    """The bytes of each layer, with its KV cache."""
    ends: Ends = Ends()
    buffers: int = 0
    """Extra bytes for any span, mostly the activations of a forward pass."""
    refused: frozenset[range] = frozenset()

    def span_bytes(self, span: range) -> int:
        ends = self.ends.nbytes(starts=span.start == 0, ends=span.stop == len(self.layers))
        return sum(self.layers[span.start : span.stop]) + ends + self.buffers


@dataclass(frozen=True, slots=True)
class ModelParts:
    """The bytes of a model's parts. All of them follow from its header."""

    layers: tuple[LayerParts, ...]
    cpu_ends: Ends
    """The host memory of the embedding, the LM head and the logits, without a GPU."""
    host_ends: Ends = Ends()
    """The host memory of those parts beside a GPU."""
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
    """Spans that cannot be served alone, however much memory there is: some models can only be cut between certain layers."""
    scratch_token_bytes: int = 0
    """A GPU's compute buffers for each token of the KV cache, besides the mask."""
    bias_bytes: int = 0
    """The bytes that a bias, a sparse selection or stored scores add to the mask, per row of a pass and cached token."""
    full_masks: int = 1
    """The attention masks that span the whole KV cache. Sliding-window layers that keep all tokens add a second one."""
    lm_head_bytes: int = 0
    """The weights of the LM head, all of which a token reads."""
    state_cells: int = 0
    """The KV cells that the recurrent states of a session add for their sliding windows. Masks span them too."""
    session_states: int = 0
    """How many states of `session_bytes` can serve as sequences and snapshots. The others are checkpoints."""
    repeated: tuple[int, ...] = ()
    """The layer of each further run, if a token passes some layers several times."""
    kv_conversion: float = 0.0
    """The further bytes that a GPU moves in a pass for each byte of a quantised KV cache that it attends to; 0 for f16."""
    quantised: "ModelParts | None" = None
    """The model with a q8_0 KV cache, if the planner may choose that."""

    @property
    def inseparable_layers(self) -> int:
        """The number of final layers that must lie on one device, apart from their experts."""
        return len(self.layers) - min(self.repeated) if self.repeated else 1

    def runs(self, layer: int) -> int:
        """Return how often a token passes a layer, and reads its weights."""
        return 1 + self.repeated.count(layer)

    @property
    def read_bytes(self) -> float:
        """The weights that a token reads in a layer, on average."""
        once = [layer.weights + layer.experts * self.active_share for layer in self.layers]
        return max(1.0, fmean(nbytes * self.runs(layer) for layer, nbytes in enumerate(once)))

    def size(self, tokens: int = 0, sessions: int = 1, *, gpus: int = 0, experts_on_host: bool = False) -> ModelSize:
        """Return the bytes for `sessions` sessions of `tokens` tokens on `gpus` GPUs together, or without any on the host."""
        total, is_apart = tokens * sessions, gpus > 0 and experts_on_host
        layers = (
            one.weights + (0 if is_apart else one.experts) + self.cache_bytes(one, total, sessions) for one in self.layers
        )
        buffers = self.common_bytes + PASS_ROWS * self.row_bytes
        if not gpus:
            return ModelSize(tuple(layers), self.cpu_ends, buffers + self.saved_input_bytes(total, sessions), self.refused)
        idle_head = self.idle_gpu_head if is_apart else 0
        return ModelSize(tuple(layers), Ends(idle_head, self.gpu_head, idle_head), gpus * buffers, self.refused)

    def host_bytes(self, tokens: int, sessions: int, *, experts_on_host: bool) -> int:
        """Return the host memory that the whole model needs beside its `size` on GPUs."""
        experts = sum(layer.experts for layer in self.layers) if experts_on_host else 0
        checkpoints = sum(layer.host_session_bytes for layer in self.layers) * sessions if tokens > 0 else 0
        saved = self.saved_input_bytes(tokens * sessions, sessions) + checkpoints
        return experts + self.host_ends.nbytes(starts=True, ends=True) + saved

    def cache_bytes(self, layer: LayerParts, tokens: int, sessions: int, pass_rows: int = PASS_ROWS, snapshots: int = 0) -> int:
        """Return the KV cache and states in `layer` of `sessions` sessions that hold `tokens` tokens altogether."""
        in_windows = min(tokens, sessions * self.window_tokens + max(0, pass_rows - PASS_ROWS))
        further_states = max(0, (sessions + 1) * (1 + snapshots) - sessions * self.session_states)
        states = layer.session_bytes * sessions + layer.snapshot_bytes * further_states if tokens > 0 else 0
        return layer.token_bytes * tokens + layer.window_token_bytes * in_windows + states

    def saved_input_bytes(self, tokens: int, sessions: int) -> int:
        return self.input_bytes * (tokens if self.max_saved_inputs is None else min(tokens, sessions * self.max_saved_inputs))
