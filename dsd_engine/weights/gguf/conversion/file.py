"""A virtual GGUF file backed by a safetensors checkpoint. Byte ranges are converted on demand.

A node therefore downloads and converts only the weights of its span, and a client only a few samples. The manifest, the
vocabulary and the checksummed span files are derived from it as from any other GGUF file.
"""

import hashlib
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from math import prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import UnsupportedModel
from dsd_engine.weights.gguf.conversion import vision
from dsd_engine.weights.gguf.conversion.architectures import EMBEDDING, EXPERT_HALVES, FUSED_EXPERTS, ROUTER, Config
from dsd_engine.weights.gguf.conversion.numbers import F32, FLOATS, to_floats, to_type, type_for
from dsd_engine.weights.gguf.conversion.tied_head import Located, is_copy
from dsd_engine.weights.gguf.conversion.tokenizer import TokenizerFiles
from dsd_engine.weights.gguf.format import StoredFile, StoredTensor, TensorShape, encode, lay_out
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.hub import safetensors_header
from dsd_engine.weights.hub.checkpoint_files import (
    TOKENIZER_CONFIG,
    has_optional,
    read_config,
    read_generation_config,
    read_templates,
)
from dsd_engine.weights.hub.repository import Repository, read_json, weight_files
from dsd_engine.weights.hub.tensor_names import HEAD, decoder_names, standard_names, unwrapped

SPECIAL_TOKENS = "special_tokens_map.json"
ROPE_FACTORS = "rope_freqs.weight"
CONVERTED_ELEMENTS = 1 << 20
"""Tensor elements converted at a time: 4 MiB in float32."""


@dataclass(frozen=True, slots=True)
class Source:
    """The checkpoint tensor from which a GGUF tensor is converted."""

    file: StoredFile
    stored: safetensors_header.StoredTensor
    head_rows: int
    """Rows per attention head if the rows are permuted for RoPE, otherwise 1."""
    half: int | None = None
    """For a fused tensor [experts, 2 * rows, width], which half of each expert's rows is taken: 0 or 1."""

    @property
    def shape(self) -> tuple[int, ...]:
        if self.half is None:
            return self.stored.shape
        experts, rows, width = self.stored.shape
        return experts, rows // 2, width

    @property
    def width(self) -> int:
        return self.stored.shape[-1]

    @property
    def rows(self) -> int:
        return prod(self.shape[:-1])

    def convert(self, rows: range, kind: int, read: Callable[[int, int], bytes]) -> bytes:
        """Read `rows`, which must cover whole attention heads, and encode them in the GGUF tensor type `kind`."""
        row_bytes = self.stored.nbytes // prod(self.stored.shape[:-1])
        stored = b"".join(read(self.stored.start + run.start * row_bytes, len(run) * row_bytes) for run in self._runs(rows))
        weights = to_floats(stored, self.stored.dtype).reshape(len(rows), self.width)
        return to_type(_permute_for_rope(weights, self.head_rows), kind)

    def _runs(self, rows: range) -> Iterator[range]:
        """Yield the runs of checkpoint rows that hold `rows`."""
        if self.half is None:
            yield rows
            return
        per_expert = self.shape[1]
        for expert in range(rows.start // per_expert, -(-rows.stop // per_expert)):
            skipped = (expert + self.half) * per_expert
            yield range(max(rows.start, expert * per_expert) + skipped, min(rows.stop, (expert + 1) * per_expert) + skipped)


class ConvertedFile:
    """A `StoredFile` in GGUF format whose tensors are converted from a safetensors checkpoint as they are read."""

    def __init__(
        self, name: str, metadata: Mapping[str, bytes], shapes: Mapping[str, TensorShape], sources: Mapping[str, Source | bytes]
    ) -> None:
        """Lay out the virtual file. Callers create instances with `convert`."""
        self._name = name
        self._layout = lay_out(metadata, shapes)
        self._sources = sources
        self._names = list(self._layout.tensors)
        self._starts = [tensor.start for tensor in self._layout.tensors.values()]
        self._latest: tuple[tuple[str, int], bytes] = ("", 0), b""
        self._intact: set[StoredFile] = set()
        self.projector: Callable[[], ConvertedFile] | None = None
        """Converts the checkpoint's vision half, if it has one. Nodes never call it."""
        self.generation: Mapping[str, Any] = {}
        """The checkpoint's generation settings. The header has only some of them."""

    def __str__(self) -> str:
        return self._name

    @property
    def size(self) -> int:
        return self._layout.nbytes

    @property
    def is_here(self) -> bool:
        return all(source.file.is_here for source in self._sources.values() if isinstance(source, Source))

    @property
    def checkpoint_files(self) -> set[StoredFile]:
        return {source.file for source in self._sources.values() if isinstance(source, Source)}

    @property
    def identity(self) -> str:
        """A cache key made of the checkpoint files' identities and a hash of the generated header and RoPE factors."""
        return "\n".join([self._settings_hash, *sorted(file.identity for file in self.checkpoint_files)])

    @cached_property
    def _settings_hash(self) -> str:
        computed = [source for source in self._sources.values() if isinstance(source, bytes)]
        return hashlib.sha256(b"".join([self._layout.header, *computed])).hexdigest()

    def download_bytes(self, tensor: StoredTensor) -> int:
        """Return the bytes on the hub from which a tensor is converted. Peers get a local checkpoint already converted."""
        source = self._sources[self._find(tensor.start)[0]]
        if isinstance(source, bytes) or source.file.is_here:
            return tensor.nbytes
        return source.stored.nbytes * prod(source.shape) // prod(source.stored.shape)

    def beginning(self, count: int) -> bytes:
        """Return up to `count` leading bytes of the GGUF header. Tensor data is read with `read`."""
        return self._layout.header[:count]

    def sample(self, start: int, count: int) -> bytes:
        """Convert a short byte range, reading only the checkpoint rows that it needs. Remote reads are cached."""
        name, offset = self._find(start)
        source, tensor = self._sources[name], self._layout.tensors[name]
        if isinstance(source, bytes):
            return source[offset : offset + count]
        head_bytes = tensor.row_bytes * source.head_rows
        first, last = offset // head_bytes, (offset + count - 1) // head_bytes
        rows = range(first * source.head_rows, (last + 1) * source.head_rows)
        skipped = offset - first * head_bytes
        with np.errstate(all="ignore"):  # the checksum, which reports damaged weights, is verified only before serving
            return source.convert(rows, tensor.type, source.file.sample)[skipped : skipped + count]

    def read(self, start: int, count: int) -> bytes:
        """Convert and return a byte range within one tensor. Raises InvalidWeights if the checkpoint is corrupt."""
        name, offset = self._find(start)
        source, tensor = self._sources[name], self._layout.tensors[name]
        if isinstance(source, bytes):
            return source[offset : offset + count]
        step = max(1, CONVERTED_ELEMENTS // (source.width * source.head_rows)) * source.head_rows
        first = offset // (step * tensor.row_bytes) * step
        end = -(-(offset + count) // tensor.row_bytes)
        parts = [self._rows(name, source, range(row, min(row + step, source.rows))) for row in range(first, end, step)]
        skipped = offset - first * tensor.row_bytes
        return b"".join(parts)[skipped : skipped + count]

    def close(self) -> None:
        for source in self._sources.values():
            if isinstance(source, Source):
                source.file.close()

    def _find(self, position: int) -> tuple[str, int]:
        """Return the name of the tensor at a file position, and the byte offset within that tensor."""
        place = bisect_right(self._starts, position) - 1
        return self._names[place], position - self._starts[place]

    def _rows(self, name: str, source: Source, rows: range) -> bytes:
        """Convert a chunk of rows. The last chunk is cached, because a sequential read usually resumes inside it."""
        key, converted = self._latest
        if key != (name, rows.start):
            self._require_intact(source.file)
            converted = source.convert(rows, self._layout.tensors[name].type, source.file.read)
            self._latest = (name, rows.start), converted
        return converted

    def _require_intact(self, file: StoredFile) -> None:
        """Verify a local checkpoint file once, before any of its weights are served."""
        if file in self._intact:
            return
        if isinstance(file, LocalFile):
            file.require_intact()
        self._intact.add(file)


def convert(repository: Repository, open_file: Callable[[str], StoredFile], quantisation: str) -> ConvertedFile:
    """Return a repository's checkpoint as a virtual GGUF file in `quantisation`, a key of QUANTISATIONS.

    `open_file` opens a weight file by name. Raises UnsupportedModel if the architecture or tokenizer cannot be converted, and
    InvalidWeights if the files are malformed.
    """
    place = str(repository)
    settings = read_config(repository)
    has_projector = vision.has_projector(settings)
    config = Config(settings, place)
    sources: dict[str, Source] = {}
    for standard_name, (file, stored) in _decoder_tensors(repository, open_file, config).items():
        name = config.name_of(standard_name)
        require_convertible(file, standard_name, stored, ranks=(3,) if name.endswith("_exps.weight") else (1, 2))
        if name.endswith(FUSED_EXPERTS):
            for half, ending in enumerate(EXPERT_HALVES):
                sources[name.replace(FUSED_EXPERTS, ending)] = Source(file, stored, 1, half)
        else:
            sources[name] = Source(file, stored, config.permuted_head_rows(name, stored.shape))
    # Routers stay exact, since a rounding error there selects another expert.
    shapes = {
        name: TensorShape(F32 if name.endswith(ROUTER) else type_for(quantisation, source.shape), source.shape[::-1])
        for name, source in sources.items()
    }
    contents: dict[str, Source | bytes] = dict(sources)
    if (factors := config.rope_factors()) is not None:
        shapes[ROPE_FACTORS], contents[ROPE_FACTORS] = TensorShape(F32, factors.shape), factors.tobytes()
    values = {"general.architecture": config.name, **config.hyperparameters()}
    metadata = {key: encode(value) for key, value in values.items()} | _tokenizer(repository, config.vocab_size, has_projector)
    converted = ConvertedFile(place, metadata, shapes, contents)
    converted.generation = read_generation_config(repository)
    if has_projector:
        converted.projector = partial(_convert_projector, repository, open_file, quantisation, settings)
    return converted


def _decoder_tensors(repository: Repository, open_file: Callable[[str], StoredFile], config: Config) -> dict[str, Located]:
    """Return the decoder's tensors by standard name, in storage order. A head that is the embedding is left out."""
    located = {name: (file, stored) for file, name, stored in stored_tensors(repository, open_file)}
    names = standard_names(located, str(repository), is_tied=config.is_tied is not False)
    names = decoder_names(names, config.num_layers, str(repository))
    head, embedding = names[HEAD], names[EMBEDDING]
    is_from_hub = bool(repository.commit)
    if head == embedding or (config.is_tied and is_copy(located[head], located[embedding], is_from_hub=is_from_hub)):
        del names[HEAD]
    return {name: located[stored_name] for name, stored_name in names.items()}


def _convert_projector(
    repository: Repository, open_file: Callable[[str], StoredFile], quantisation: str, settings: Mapping[str, Any]
) -> ConvertedFile:
    place = str(repository)
    values = vision.projector_metadata(settings, read_json(repository, vision.PREPROCESSOR) or {}, place)
    sources, shapes = dict[str, Source](), dict[str, TensorShape]()
    for file, stored_name, stored in stored_tensors(repository, open_file):
        if (name := vision.projector_tensor(stored_name, place)) is not None:
            require_convertible(file, stored_name, stored, ranks=(1, 2, 4))
            kind = F32 if name in vision.UNQUANTISED else type_for(quantisation, stored.shape)
            sources[name], shapes[name] = Source(file, stored, 1), TensorShape(kind, stored.shape[::-1])
    return ConvertedFile(place, {key: encode(value) for key, value in values.items()}, shapes, sources)


def stored_tensors(
    repository: Repository, open_file: Callable[[str], StoredFile]
) -> Iterator[tuple[StoredFile, str, safetensors_header.StoredTensor]]:
    """Yield the checkpoint's tensors with their files and names, in storage order so that reads are sequential."""
    for file in [open_file(name) for name in weight_files(repository)]:
        for name, stored in sorted(_header(file).items(), key=lambda entry: entry[1].start):
            yield file, unwrapped(name), stored


def require_convertible(file: StoredFile, name: str, stored: safetensors_header.StoredTensor, ranks: tuple[int, ...]) -> None:
    if stored.dtype not in FLOATS:
        raise UnsupportedModel(
            f"{file} stores {name} as {stored.dtype[:100]}, which is not converted", "choose a checkpoint in BF16 or F32"
        )
    if len(stored.shape) not in ranks or 0 in stored.shape:
        raise safetensors_header.damaged(str(file), f"{name} has the shape {list(stored.shape)[:9]}")


def _header(file: StoredFile) -> Mapping[str, safetensors_header.StoredTensor]:
    if isinstance(file, LocalFile):
        return safetensors_header.read_header(file.path)
    return safetensors_header.read_remote_header(file.beginning, file.size, str(file))


def _tokenizer(repository: Repository, rows: int, has_processor: bool) -> dict[str, bytes]:
    tokenizer = read_json(repository, "tokenizer.json")
    if tokenizer is None:
        return {"tokenizer.ggml.model": encode("none")}
    config = read_json(repository, TOKENIZER_CONFIG) or {}
    if "added_tokens_decoder" not in config and has_optional(repository, SPECIAL_TOKENS):  # Only then transformers reads it.
        config |= read_json(repository, SPECIAL_TOKENS) or {}
    files = TokenizerFiles(
        tokenizer,
        config,
        read_templates(repository, has_processor=has_processor),
        read_generation_config(repository),
        str(repository),
    )
    return files.metadata(rows)


def _permute_for_rope(weights: NDArray[np.float32], head_rows: int) -> NDArray[np.float32]:
    """Interleave the two halves of each head in `weights` [rows, width]: row 0, head_rows / 2, 1, head_rows / 2 + 1, ..."""
    if head_rows == 1:
        return weights
    halves = weights.reshape(-1, 2, head_rows // 2, weights.shape[-1])
    return halves.swapaxes(1, 2).reshape(weights.shape)
