"""The PyTorch runtime of a safetensors model: device and dtype selection, memory estimates and span loading."""

from dataclasses import dataclass
from itertools import combinations

import torch

from dsd_core.planning.memory.model_parts import Ends, LayerParts, ModelParts, ModelSize
from dsd_core.wire.hidden import DType
from dsd_engine.model.host_memory import usable_bytes
from dsd_engine.model.interface import Progress
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.model_advice import needs_llama_cpp
from dsd_engine.pytorch import devices, graph_plan, tensors
from dsd_engine.pytorch.checkpoint import Checkpoint
from dsd_engine.pytorch.decoder import load_decoder
from dsd_engine.pytorch.device_errors import device_errors
from dsd_engine.pytorch.families import is_splittable
from dsd_engine.pytorch.span import Span, kv_layout
from dsd_engine.pytorch.stored_model import StoredModel
from dsd_engine.weights.retention.in_use import FileClaim
from dsd_engine.weights.sharing.peer_repository import PeerRepository


@dataclass(frozen=True, slots=True)
class TorchRuntime:
    source: StoredModel
    torch_device: torch.device
    torch_dtype: torch.dtype
    states: DType | None = None
    """The dtype of the pipeline's hidden states, if the swarm sets it. The spans may compute in another."""

    other_devices = ()

    @classmethod
    def choose(cls, source: StoredModel, device: str, dtype: str, states: DType | None = None) -> "TorchRuntime":
        """Create a runtime with the named device and dtype. Raises UsageError if either is unavailable."""
        return cls(source, *devices.choose(source, device, dtype, states.value if states else ""), states)

    @property
    def device(self) -> str:
        return str(self.torch_device)

    @property
    def gpus(self) -> list[str]:
        if self.torch_device.type == "cuda":
            return [torch.cuda.get_device_name(self.torch_device)]
        return {"cpu": [], "mps": ["Apple GPU"]}.get(self.torch_device.type, [self.device])

    @property
    def build(self) -> str:
        return f"PyTorch {torch.__version__}"

    @property
    def dtype(self) -> DType:
        return self.states or self.compute_dtype

    @property
    def compute_dtype(self) -> DType:
        return tensors.wire_dtype(self.torch_dtype)

    def deterministic(self) -> "TorchRuntime":
        raise needs_llama_cpp("--deterministic", self.source.name)

    def with_memory(self, options: MemoryOptions) -> "TorchRuntime":
        if options.cpu_moe or options.kv_cache_type != "f16":
            raise needs_llama_cpp("--cpu-moe" if options.cpu_moe else "--kv-cache-type", self.source.name)
        return self

    def size(self, positions: int, sessions: int = 1) -> ModelSize:
        return self.parts().size(positions, sessions)

    def parts(self) -> ModelParts:
        parts = model_parts(self.source, self.torch_dtype)
        if not graph_plan.has_graphs(self.torch_device):
            return parts
        return graph_plan.with_graphs(parts, self.source.config, self.torch_dtype)

    @property
    def graph_status(self) -> str:
        return graph_plan.describe(self.source.config, self.torch_dtype, self.torch_device)

    @property
    def is_eager_on_gpus(self) -> bool:
        """A runtime on the CPU may plan for other machines' GPUs, and takes those for NVIDIA's."""
        has_other_gpu = self.torch_device.type != "cpu" and not graph_plan.has_graphs(self.torch_device)
        return has_other_gpu or bool(graph_plan.why_eager(self.source.config))

    def usable_bytes(self) -> int | None:
        return usable_bytes(self.torch_device)

    def is_at_hand(self, layers: range) -> bool:
        return all((self.source.repository.directory / file).is_file() for file in self._files(layers))

    def is_stored(self, layers: range) -> bool:
        if isinstance(repository := self.source.repository, PeerRepository):
            return repository.has_span(layers, Checkpoint(self.source).stored_for(layers))
        return self.is_at_hand(layers)

    def download_bytes(self, layers: range) -> int:
        """The hub sends whole files, and a peer only the span's tensors."""
        repository, names = self.source.repository, Checkpoint(self.source).stored_for(layers)
        tensors = (each for file in self._files(layers) for each in repository.layout(file).items())
        return sum(tensor.nbytes for name, tensor in tensors if repository.commit or name in names)

    def download(self, layers: range, progress: Progress | None = None) -> FileClaim:
        return Checkpoint(self.source).download(layers, progress or (lambda loaded, total: None))

    def _files(self, layers: range) -> set[str]:
        return Checkpoint(self.source).files_of(layers)

    def load_blank(self, layers: range) -> Span:
        with device_errors(self.torch_device):
            decoder = load_decoder(self.source, layers, self.torch_dtype, self.torch_device, None, blank=True)
        return Span(self.source, layers, decoder, self.torch_dtype, self.torch_device)

    def head_layers(self) -> float:
        size = self.size(0)
        return size.ends.last * len(size.layers) / sum(size.layers)

    def load(self, layers: range, progress: Progress | None = None) -> Span:
        span = Span.load(self.source, layers, device=self.device, dtype=self.compute_dtype.value, progress=progress)
        span.wire_dtype = devices.DTYPE_NAMES[self.dtype.value]
        self.download(layers).attach_to(span)  # A span file must stay, for the next start and for peers.
        return span


def model_parts(source: StoredModel, dtype: torch.dtype) -> ModelParts:
    """Return the bytes needed by each part of the model in `dtype`.

    Raises InvalidWeights if the checkpoint has no token embedding.
    """
    checkpoint, whole = Checkpoint(source), range(source.num_layers)

    def nbytes(names: list[str]) -> int:
        return checkpoint.elements(names) * dtype.itemsize

    token_bytes = (elements * dtype.itemsize for elements in kv_layout(source, whole, dtype).elements(1))
    layers = (LayerParts(nbytes(checkpoint.of_layers([layer])), token_bytes=each) for layer, each in enumerate(token_bytes))
    head = nbytes([checkpoint.head])
    ends = Ends(nbytes(checkpoint.of_input()), head, shared=head if checkpoint.head == checkpoint.embedding else 0)
    cuts = () if is_splittable(source.config) else combinations(range(whole.stop + 1), 2)
    return ModelParts(tuple(layers), ends, refused=frozenset(range(*cut) for cut in cuts) - {whole})
