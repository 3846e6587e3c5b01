"""Select the tensors of a span from a safetensors checkpoint, and read each one when transformers asks for it.

Given files, `from_pretrained` wants all shards on the disk, maps them beside the copies that it makes, and needs another
library to reach a GPU. So it gets a state dict of `LazyWeight`s instead.
"""

import math
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass

import torch

from dsd_core.errors import InvalidWeights, UnsupportedModel
from dsd_engine.pytorch.families import family_of
from dsd_engine.pytorch.stored_model import StoredModel
from dsd_engine.pytorch.weight_file import DTYPES, STAGING_BYTES, WeightFile
from dsd_engine.weights.hub.checksums import require_intact
from dsd_engine.weights.hub.file_stamp import require_unchanged
from dsd_engine.weights.hub.repair import how_to_repair
from dsd_engine.weights.hub.tensor_names import BASE, HEAD, decoder_names, standard_names, unused_tensor
from dsd_engine.weights.lora.update import AdapterFile, LowRankUpdate
from dsd_engine.weights.retention.in_use import FileClaim
from dsd_engine.weights.sharing.peer_repository import PeerRepository

Progress = Callable[[int, int], None]
"""A progress callback, called with the bytes loaded so far and the total bytes to load."""

_EXPERT = re.compile(r"(.+\.experts)\.(\d+)\.(?:(w[123])|(?:gate|up|down)_proj)\.weight")
"""Matches the matrix of a single expert: its module, its number, and whether it has Mixtral's name."""


class Checkpoint:
    """The names of a checkpoint's tensors, by the part of the model that they belong to. Only headers are read."""

    def __init__(self, source: StoredModel) -> None:
        """Raises InvalidWeights if there is no token embedding or no LM head, and UnsupportedModel for a tensor of no span."""
        self._source, self._family = source, family_of(source.config)
        is_tied, embedding = bool(source.config.tie_word_embeddings), self._family.embedding
        names = standard_names(source.tensors, str(source.repository), is_tied=is_tied, embedding=embedding)
        self._stored = decoder_names(names, source.num_layers, str(source.repository))
        self.embedding, self.head = self._stored[f"{BASE}{embedding}.weight"], self._stored[HEAD]
        if unused := set(self._stored.values()) - self.of_span(range(source.num_layers)):
            raise unused_tensor(str(source.repository), min(unused))

    def of_layers(self, layers: Iterable[int]) -> list[str]:
        return list(self._starting_with(f"layers.{layer}." for layer in layers).values())

    def of_input(self) -> list[str]:
        return list(self._starting_with(self._input_modules).values())

    def of_span(self, layers: range) -> set[str]:
        return {*self._base_of(layers).values(), *([self.head] if layers.stop == self._source.num_layers else ())}

    def files_of(self, layers: range) -> set[str]:
        """Return the checkpoint's files that a span needs. An LM head that an adapter adds is in none of them."""
        return {self._source.files[name] for name in self.of_span(layers) if name in self._source.files}

    def stored_for(self, layers: range) -> set[str]:
        """Return the checkpoint's tensors that a span is read from. An adapter may replace some, or use one twice."""
        patches, names = self._source.adapter.patches if self._source.adapter else {}, self.of_span(layers)
        patched = (patches[name] for name in names & patches.keys())
        return (names - patches.keys()) | {patch.source for patch in patched if not patch.is_saved}

    def download(self, layers: range, progress: Progress | None) -> FileClaim:
        """Put a span's weights on the disk. Without `progress`, the hub shows its own bar."""
        repository = self._source.repository
        if isinstance(repository, PeerRepository):
            return repository.fetch_span(layers, self.stored_for(layers), progress or (lambda loaded, total: None))
        if progress is not None:
            repository.fetch_weights(self.files_of(layers), progress)
        else:
            for file in sorted(self.files_of(layers)):
                repository.fetch(file)
        return FileClaim()  # DSD never deletes from the Hugging Face cache.

    def elements(self, names: Iterable[str]) -> int:
        """Count the weights in some tensors. Older checkpoints hold masks too, as booleans."""
        tensors = (self._source.tensors[name] for name in names)
        return sum(math.prod(tensor.shape) for tensor in tensors if tensor.dtype in DTYPES)

    def lacks(self, name: str) -> InvalidWeights:
        """Return the error for a missing tensor, given its name within the base model."""
        repository = self._source.repository
        return InvalidWeights(f"{repository} lacks the tensor {BASE}{name}", how_to_repair(repository))

    def unused(self, name: str) -> UnsupportedModel:
        """Return the error for a tensor that transformers has no place for, given its name within the base model."""
        return unused_tensor(str(self._source.repository), self._stored.get(BASE + name, name))

    def state_dict(self, layers: range, reader: "WeightReader") -> dict[str, "LazyWeight"]:
        """Return the base model's weights of a span. Raises InvalidWeights if an expert lacks a matrix.

        Separate experts are read straight into one tensor. transformers would stack them, and hold them thrice meanwhile.
        """
        stored = self._base_of(layers)
        weights, experts = {}, defaultdict[tuple[str, bool], set[str]](set)
        for name, stored_name in stored.items():
            if match := _EXPERT.fullmatch(name):
                experts[match[1], bool(match[3])].add(match[2])
            else:
                weights[name] = LazyWeight(reader, [stored_name], self._source.tensors[stored_name].shape)
        for (module, is_mixtral), numbers in experts.items():
            gate, up, down = ("w1", "w3", "w2") if is_mixtral else ("gate_proj", "up_proj", "down_proj")
            for fused, matrices in (("gate_up_proj", (gate, up)), ("down_proj", (down,))):
                names = [f"{module}.{number}.{matrix}.weight" for number in range(len(numbers)) for matrix in matrices]
                if missing := [name for name in names if name not in stored]:
                    raise self.lacks(missing[0])
                parts = [stored[name] for name in names]
                rows, *columns = self._source.tensors[parts[0]].shape or (1,)
                weights[f"{module}.{fused}"] = LazyWeight(reader, parts, (len(numbers), len(matrices) * rows, *columns))
        return weights

    @property
    def _input_modules(self) -> tuple[str, ...]:
        """The modules before the first layer. The small Gemma 4 models also have an embedding for each layer."""
        return self._family.embedding, "per_layer_"

    def _base_of(self, layers: range) -> dict[str, str]:
        """Return all tensors of a span except the LM head, as `_starting_with` does."""
        modules = [f"layers.{layer}." for layer in layers]
        if layers.start == 0:
            modules += self._input_modules
        if layers.stop == self._source.num_layers:
            modules.append(f"{self._family.norm}.")
        return self._starting_with(modules)

    def _starting_with(self, beginnings: Iterable[str]) -> dict[str, str]:
        """Return the stored names of some modules' tensors, by their names within the base model."""
        whole = tuple(BASE + beginning for beginning in beginnings)
        return {name.removeprefix(BASE): stored for name, stored in self._stored.items() if name.startswith(whole)}


class WeightReader(ExitStack):
    """Reads stored tensors onto a device. It verifies a file when the first of its tensors is wanted."""

    def __init__(
        self,
        source: StoredModel,
        device: torch.device,
        download: Callable[[], FileClaim],
        on_read: Callable[[int], None],
        *,
        blank: bool,
    ) -> None:
        """`download` precedes the first tensor, so a span that is refused downloads nothing. `on_read` gets each one's bytes.

        With `blank`, no file is touched and all weights are zero.
        """
        super().__init__()
        self._source, self._device, self._on_read, self._blank = source, device, on_read, blank
        self._download = download
        self._claim = FileClaim()
        self._files: dict[str, WeightFile] = {}

    def read(self, names: Sequence[str], shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
        """Return a tensor of `shape` that holds the stored tensors `names`, one after the other. Raises InvalidWeights."""
        weight = torch.empty(shape, dtype=dtype, device=self._device)
        if self._blank:
            return weight.zero_()
        for name, part in zip(names, weight.view(len(names), *self._source.tensors[names[0]].shape), strict=True):
            self._read_merged(name, part)
            self._on_read(part.nbytes)
        return weight

    def _read_merged(self, name: str, into: torch.Tensor) -> None:
        adapter = self._source.adapter
        if adapter is None or (patch := adapter.patches.get(name)) is None:
            return self._open(self._source.files[name]).read(name, into)
        if patch.is_saved:
            with WeightFile(adapter.file.path) as file:
                file.read(patch.source, into)
            adapter.file.require_unchanged()
        else:
            self._open(self._source.files[name]).read(patch.source, into)
        if patch.update is not None:
            _add_update(into.view(-1, into.shape[-1]), patch.update, adapter.file)

    def _open(self, file: str) -> WeightFile:
        if not self._files:
            self._claim = self._download()
            self.callback(self._claim.close)
        if file not in self._files:
            self._files[file] = self.enter_context(self._verified(file))
        return self._files[file]

    def _verified(self, file: str) -> WeightFile:
        repository = self._source.repository
        if isinstance(repository, PeerRepository):  # The download has verified its span file.
            return WeightFile(*repository.locate(file, self._claim))
        if (path := repository.fetch(file)) is None:
            raise InvalidWeights(f"{repository} lacks {file}, which its index names", how_to_repair(repository))
        if (checksum := repository.checksum(file)) is not None:
            require_intact(path, checksum)
        return WeightFile(path)

    def require_unchanged(self) -> None:
        """Raise InvalidWeights if a file that was read is no longer the one that was fingerprinted."""
        for file in self._files.keys() & self._source.stamps.keys():
            require_unchanged(self._source.repository.directory / file, self._source.stamps[file])


def _add_update(weight: torch.Tensor, update: LowRankUpdate, file: AdapterFile) -> None:
    """Merge a LoRA update into `weight` [rows, width] on its device: in float32, and so in chunks of bounded size."""
    step = max(1, STAGING_BYTES // (weight.shape[1] * torch.float32.itemsize))
    for start in range(0, len(weight), step):
        chunk = weight[start : start + step]
        for place, left, right in update.factors(file, range(start, start + len(chunk))):
            factors = (torch.tensor(factor, device=weight.device) for factor in (left, right))
            chunk[place] = torch.addmm(chunk[place].float(), *factors)


@dataclass(frozen=True, slots=True)
class LazyWeight:
    """A weight on the disk. transformers loads an entry of a state dict as `entry[...].to(device=..., dtype=...)`."""

    reader: WeightReader
    names: Sequence[str]
    shape: tuple[int, ...]

    def __getitem__(self, _: object) -> "LazyWeight":
        return self

    def to(self, *, dtype: torch.dtype, **_: object) -> torch.Tensor:
        return self.reader.read(self.names, self.shape, dtype)
