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

from dsd_core.backends.pytorch.families import family_of
from dsd_core.backends.pytorch.stored_model import StoredModel
from dsd_core.backends.pytorch.weight_file import DTYPES, WeightFile
from dsd_core.errors import InvalidWeights
from dsd_core.hub.checksums import require_intact
from dsd_core.hub.file_stamp import require_unchanged

Progress = Callable[[int, int], None]
"""A progress callback, called with the bytes loaded so far and the total bytes to load."""

PREFIXES = ("model.", "", "gpt_neox.", "language_model.model.", "model.language_model.")
"""Prefixes of the base model's tensor names in checkpoints. The long ones belong to multimodal models."""
HEAD_NAMES = ("lm_head.weight", "embed_out.weight")

_EXPERT = re.compile(r"(.+\.experts)\.(\d+)\.(?:(w[123])|(?:gate|up|down)_proj)\.weight")
"""Matches the matrix of a single expert: its module, its number, and whether it has Mixtral's name."""


class Checkpoint:
    """The names of a checkpoint's tensors, by the part of the model that they belong to. Only headers are read."""

    def __init__(self, source: StoredModel) -> None:
        """Raises InvalidWeights if there is no token embedding."""
        self._source, self._family = source, family_of(source.config)
        embedding = f"{self._family.embedding}.weight"
        prefix = next((prefix for prefix in PREFIXES if prefix + embedding in source.tensors), None)
        if prefix is None:
            raise InvalidWeights(f"the checkpoint has no tensor {PREFIXES[0]}{embedding}", "download the model again")
        self.prefix, self.embedding = prefix, prefix + embedding
        heads = (start + name for name in HEAD_NAMES for start in ("", prefix.removesuffix("model."), prefix))
        self.head = next((name for name in heads if name in source.tensors), self.embedding)
        """The LM head's tensor. A stored head wins even if the config says that it is tied: it may differ."""

    def of_layers(self, layers: Iterable[int]) -> list[str]:
        return self._starting_with(f"layers.{layer}." for layer in layers)

    def of_input(self) -> list[str]:
        """Return the tensors before the first layer. The small Gemma 4 models also have an embedding for each layer."""
        return self._starting_with((self._family.embedding, "per_layer_"))

    def of_base(self, layers: range) -> list[str]:
        """Return all tensors of a span except the LM head."""
        norm = self._starting_with([f"{self._family.norm}."]) if layers.stop == self._source.num_layers else []
        return [*(self.of_input() if layers.start == 0 else ()), *self.of_layers(layers), *norm]

    def of_span(self, layers: range) -> set[str]:
        return {*self.of_base(layers), *([self.head] if layers.stop == self._source.num_layers else ())}

    def elements(self, names: Iterable[str]) -> int:
        """Count the weights in some tensors. Older checkpoints hold masks too, as booleans."""
        tensors = (self._source.tensors[name] for name in names)
        return sum(math.prod(tensor.shape) for tensor in tensors if tensor.dtype in DTYPES)

    def lacks(self, name: str) -> InvalidWeights:
        return InvalidWeights(f"{self._source.repository} lacks the tensor {name}", "download it again")

    def state_dict(self, layers: range, reader: "WeightReader") -> dict[str, "LazyWeight"]:
        """Return the base model's weights of a span. Raises InvalidWeights if an expert lacks a matrix.

        Separate experts are read straight into one tensor. transformers would stack them, and hold them thrice meanwhile.
        """
        weights, experts = {}, defaultdict[tuple[str, bool], set[str]](set)
        for name in self.of_base(layers):
            if match := _EXPERT.fullmatch(name):
                experts[match[1], bool(match[3])].add(match[2])
            else:
                weights[name] = LazyWeight(reader, [name], self._source.tensors[name].shape)
        for (module, is_mixtral), numbers in experts.items():
            gate, up, down = ("w1", "w3", "w2") if is_mixtral else ("gate_proj", "up_proj", "down_proj")
            for fused, matrices in (("gate_up_proj", (gate, up)), ("down_proj", (down,))):
                parts = [f"{module}.{number}.{matrix}.weight" for number in range(len(numbers)) for matrix in matrices]
                if missing := [part for part in parts if part not in self._source.tensors]:
                    raise self.lacks(missing[0])
                rows, *columns = self._source.tensors[parts[0]].shape or (1,)
                weights[f"{module}.{fused}"] = LazyWeight(reader, parts, (len(numbers), len(matrices) * rows, *columns))
        return {name.removeprefix(self.prefix): weight for name, weight in weights.items()}

    def _starting_with(self, beginnings: Iterable[str]) -> list[str]:
        whole = tuple(self.prefix + beginning for beginning in beginnings)
        return [name for name in self._source.tensors if name.startswith(whole)]


class WeightReader(ExitStack):
    """Reads stored tensors onto a device. It downloads and verifies a file when the first of its tensors is wanted."""

    def __init__(self, source: StoredModel, device: torch.device, on_read: Callable[[int], None], *, blank: bool) -> None:
        """`on_read` receives the bytes of each tensor. With `blank`, no file is touched and all weights are zero."""
        super().__init__()
        self._source, self._device, self._on_read, self._blank = source, device, on_read, blank
        self._files: dict[str, WeightFile] = {}

    def read(self, names: Sequence[str], shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
        """Return a tensor of `shape` that holds the stored tensors `names`, one after the other. Raises InvalidWeights."""
        weight = torch.empty(shape, dtype=dtype, device=self._device)
        if self._blank:
            return weight.zero_()
        for name, part in zip(names, weight.view(len(names), *self._source.tensors[names[0]].shape), strict=True):
            self._open(self._source.files[name]).read(name, part)
            self._on_read(part.nbytes)
        return weight

    def _open(self, file: str) -> WeightFile:
        if file not in self._files:
            repository = self._source.repository
            if (path := repository.fetch(file)) is None:
                raise InvalidWeights(f"{repository} lacks {file}, which its index names", "download it again")
            if (checksum := repository.checksum(file)) is not None:
                require_intact(path, checksum)
            self._files[file] = self.enter_context(WeightFile(path))
        return self._files[file]

    def require_unchanged(self) -> None:
        """Raise InvalidWeights if a file that was read is no longer the one that was fingerprinted."""
        for file in self._files.keys() & self._source.stamps.keys():
            require_unchanged(self._source.repository.directory / file, self._source.stamps[file])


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
