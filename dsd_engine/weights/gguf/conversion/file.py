"""A virtual GGUF file backed by a safetensors checkpoint. Byte ranges are converted on demand.

A node therefore downloads and converts only the weights of its span, and a client only a few samples. The manifest, the
vocabulary and the checksummed span files are derived from it as from any other GGUF file.
"""

import hashlib
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property, partial
from typing import Any

import numpy as np

from dsd_engine.weights.gguf.conversion import vision
from dsd_engine.weights.gguf.conversion.architectures import EMBEDDING, ROUTER, Config, Tensors, family_of
from dsd_engine.weights.gguf.conversion.numbers import F32, to_type, type_for
from dsd_engine.weights.gguf.conversion.qwen4exp import Qwen4ExpConfig
from dsd_engine.weights.gguf.conversion.qwen35 import Qwen35Config
from dsd_engine.weights.gguf.conversion.source import CheckpointTensor, Source
from dsd_engine.weights.gguf.conversion.tied_head import is_copy
from dsd_engine.weights.gguf.conversion.tokenizer import TokenizerFiles
from dsd_engine.weights.gguf.format import StoredFile, StoredTensor, TensorShape, encode, lay_out
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Place
from dsd_engine.weights.hub import safetensors_header
from dsd_engine.weights.hub.checkpoint_files import TOKENIZER_CONFIG, has_optional, read_config
from dsd_engine.weights.hub.repository import Repository, read_json, weight_files
from dsd_engine.weights.hub.tensor_names import BASE, HEAD, decoder_names, standard_names, unwrapped
from dsd_engine.weights.lora.adapter import Adapter, open_adapter
from dsd_engine.weights.lora.text_files import TextFiles

SPECIAL_TOKENS = "special_tokens_map.json"
ROPE_FACTORS = "rope_freqs.weight"
ADAPTER_DIGEST = "adapter_digest"
"""A hyperparameter that llama.cpp ignores. It gives each adapter its own manifest hash, span files and caches."""
UNQUANTISED = (ROUTER, "conv1d.weight")
"""The matrices that stay F32. A rounding error in a router selects another expert, and llama.cpp convolves only F32."""
CONVERTED_ELEMENTS = 1 << 20
"""Tensor elements converted at a time: 4 MiB in float32."""

Copies = Mapping[tuple[StoredFile, int], Place]
"""Where this machine has tensors of a checkpoint on the hub, by their files and their offsets in those."""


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
        self._held: tuple[CheckpointTensor | None, bytes] = None, b""
        self._intact: set[StoredFile] = set()
        self._copies: list[Copies] = []
        self.shards: Sequence[StoredFile] = ()
        """The weight files of the checkpoint, or of the adapter's base."""
        self.projector: Callable[[], ConvertedFile] | None = None
        """Converts the checkpoint's vision half, if it has one. Nodes never call it."""
        self.generation: Mapping[str, Any] = {}
        """The checkpoint's generation settings. The header has only some of them."""
        self.quantisation = ""
        """The key of QUANTISATIONS that was asked for."""
        self.adapter: Adapter | None = None
        """The LoRA adapter that is merged into the weights."""

    def __str__(self) -> str:
        return self._name

    @property
    def size(self) -> int:
        return self._layout.nbytes

    @property
    def is_here(self) -> bool:
        return all(file.is_here for file in self.checkpoint_files)

    @property
    def checkpoint_files(self) -> set[StoredFile]:
        return {file for source in self._sources.values() if isinstance(source, Source) for file in source.files}

    @property
    def is_scattered(self) -> bool:
        return any(isinstance(source, Source) and source.is_scattered for source in self._sources.values())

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
        if isinstance(source, bytes) or all(self._place_of(each)[0].is_here for each in source.tensors):
            return tensor.nbytes
        return source.stored_bytes

    def made_from(self, tensor: StoredTensor) -> list[CheckpointTensor]:
        source = self._sources[self._find(tensor.start)[0]]
        return [] if isinstance(source, bytes) else source.tensors

    @contextmanager
    def reading_from(self, copies: Copies) -> Iterator[None]:
        """Within this context, `read` takes these tensors from their copies."""
        self._copies.append(copies)
        try:
            yield
        finally:
            self._copies.remove(copies)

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
            weights = source.read(rows, lambda stored, start, count: stored.file.sample(start, count))
            return to_type(weights, tensor.type)[skipped : skipped + count]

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
        self._held = None, b""
        for file in self.checkpoint_files:
            file.close()

    def _find(self, position: int) -> tuple[str, int]:
        """Return the name of the tensor at a file position, and the byte offset within that tensor."""
        place = bisect_right(self._starts, position) - 1
        return self._names[place], position - self._starts[place]

    def _rows(self, name: str, source: Source, rows: range) -> bytes:
        """Convert a chunk of rows. The last chunk is cached, because a sequential read usually resumes inside it."""
        key, converted = self._latest
        if key != (name, rows.start):
            for file in source.files:
                self._require_intact(file)
            weights = source.read(rows, self._read_held if source.is_shuffled else self._read)
            converted = to_type(weights, self._layout.tensors[name].type)
            self._latest = (name, rows.start), converted
        return converted

    def _read(self, tensor: CheckpointTensor, start: int, count: int) -> bytes:
        file, first = self._place_of(tensor)
        return file.read(first + start - tensor.stored.start, count)

    def _place_of(self, tensor: CheckpointTensor) -> tuple[StoredFile, int]:
        """Return the file from which a checkpoint's tensor is read now, and its offset in that."""
        own = tensor.file, tensor.stored.start
        copy = next((copies[own] for copies in tuple(self._copies) if own in copies), None)
        return (copy.file, copy.tensor.start) if copy else own

    def _read_held(self, tensor: CheckpointTensor, start: int, count: int) -> bytes:
        """Read from a copy of the whole tensor. On the hub, each jump within a file would cost a request."""
        held, content = self._held
        if held is not tensor:
            content = self._read(tensor, tensor.stored.start, tensor.stored.nbytes)
            self._held = tensor, content
        offset = start - tensor.stored.start
        return content[offset : offset + count]

    def _require_intact(self, file: StoredFile) -> None:
        """Verify a local checkpoint file once, before any of its weights are served."""
        if file in self._intact:
            return
        if isinstance(file, LocalFile):
            file.require_intact()
        self._intact.add(file)


def convert(repository: Repository, open_file: Callable[[str], StoredFile], quantisation: str) -> ConvertedFile:
    """Return a repository's checkpoint as a virtual GGUF file in `quantisation`, a key of QUANTISATIONS.

    `open_file` opens a weight file by name. A LoRA adapter is merged into its base before that is quantised. Raises
    UnsupportedModel if the architecture or tokenizer cannot be converted, and InvalidWeights if the files are malformed.
    """
    place = str(repository)
    adapter = open_adapter(repository)
    base = adapter.base if adapter else repository
    settings = adapter.config if adapter else read_config(repository)
    has_projector = vision.has_projector(settings)
    config = _config(settings, place)
    of_base = stored_tensors(base, _opener(base) if adapter else open_file)
    tensors = _merged_tensors(of_base, adapter) if adapter else of_base
    decoder = _decoder_tensors(tensors, base, config, adapter)
    sources = config.sources(decoder)
    shapes = {
        name: TensorShape(F32 if name.endswith(UNQUANTISED) else type_for(quantisation, source.shape), source.shape[::-1])
        for name, source in sources.items()
    }
    contents: dict[str, Source | bytes] = dict(sources)
    if (factors := config.rope_factors()) is not None:
        shapes[ROPE_FACTORS], contents[ROPE_FACTORS] = TensorShape(F32, factors.shape), factors.tobytes()
    own = config.hyperparameters(decoder) | ({ADAPTER_DIGEST: adapter.digest} if adapter else {})
    values = {"general.architecture": config.name, **{f"{config.name}.{key}": value for key, value in own.items()}}
    text_files = TextFiles(base, repository if adapter else None)
    metadata = {key: encode(value) for key, value in values.items()} | _tokenizer(text_files, config.vocab_size, has_projector)
    converted = ConvertedFile(place, metadata, shapes, contents)
    converted.shards = list(dict.fromkeys(tensor.file for tensor in of_base.values()))
    converted.generation = text_files.generation()
    converted.quantisation = quantisation
    converted.adapter = adapter
    if has_projector:
        converted.projector = partial(_convert_projector, base, tensors, quantisation, settings, adapter)
    return converted


def _config(settings: Mapping[str, Any], place: str) -> Config:
    kind = next((kind for kind in (Qwen35Config, Qwen4ExpConfig) if family_of(settings) in kind.architectures), Config)
    return kind(settings, place)


def _merged_tensors(of_base: Tensors, adapter: Adapter) -> dict[str, CheckpointTensor]:
    """Return the tensors of an adapter's base, with the adapter's changes."""
    own_file = LocalFile(adapter.file.path, adapter.file.path.stat().st_size, adapter.file.stamp)
    merged = dict(of_base)
    for name, patch in adapter.patches.items():
        file = own_file if patch.is_saved else of_base[unwrapped(patch.source)].file
        merge = partial(patch.update.add_to, adapter.file) if patch.update else None
        merged[unwrapped(name)] = CheckpointTensor(file, patch.stored, merge)
    return merged


def _opener(base: Repository) -> Callable[[str], StoredFile]:
    if not base.commit:
        return lambda file: LocalFile.open(base.directory / file)
    from dsd_engine.weights.gguf.hub import HubFiles  # Slow to import, and a local base does not need it.

    return HubFiles.find(str(base), base.commit).open


def _decoder_tensors(tensors: Tensors, base: Repository, config: Config, adapter: Adapter | None) -> Tensors:
    """Return the tensors of the decoder and its MTP layer, in storage order. A head that is the embedding is left out."""
    names = standard_names(tensors, str(base), is_tied=config.is_tied is not False)
    of_mtp = {name.removeprefix(BASE): stored for name, stored in names.items() if name.removeprefix(BASE).startswith("mtp.")}
    names = decoder_names(names, config.num_layers, str(base)) | of_mtp
    ends = names[HEAD], names[EMBEDDING]
    head, embedding = ((tensors[end].file, tensors[end].stored) for end in ends)
    may_be_copy = config.is_tied and not (adapter and any(unwrapped(name) in ends for name in adapter.patches))
    if ends[0] == ends[1] or (may_be_copy and is_copy(head, embedding, is_from_hub=bool(base.commit))):
        del names[HEAD]
    return {name: tensors[stored_name] for name, stored_name in names.items()}


def _convert_projector(
    repository: Repository,
    tensors: Tensors,
    quantisation: str,
    settings: Mapping[str, Any],
    adapter: Adapter | None,
) -> ConvertedFile:
    place = str(repository)
    values = vision.projector_metadata(settings, read_json(repository, vision.PREPROCESSOR) or {}, place)
    if adapter:
        values[f"clip.{ADAPTER_DIGEST}"] = adapter.digest
    sources, shapes = dict[str, Source](), dict[str, TensorShape]()
    for stored_name, tensor in tensors.items():
        if (name := vision.projector_tensor(stored_name, place)) is not None:
            tensor.require_convertible(stored_name, ranks=(1, 2, 4))
            kind = F32 if name in vision.UNQUANTISED else type_for(quantisation, tensor.stored.shape)
            sources[name], shapes[name] = Source.of(tensor), TensorShape(kind, tensor.stored.shape[::-1])
    return ConvertedFile(place, {key: encode(value) for key, value in values.items()}, shapes, sources)


def stored_tensors(repository: Repository, open_file: Callable[[str], StoredFile]) -> dict[str, CheckpointTensor]:
    """Return the checkpoint's tensors by name, in storage order so that reads are sequential."""
    tensors = {}
    for file in [open_file(name) for name in weight_files(repository)]:
        for name, stored in sorted(_header(file).items(), key=lambda entry: entry[1].start):
            tensors[unwrapped(name)] = CheckpointTensor(file, stored)
    return tensors


def _header(file: StoredFile) -> Mapping[str, safetensors_header.StoredTensor]:
    if isinstance(file, LocalFile):
        return safetensors_header.read_header(file.path)
    return safetensors_header.read_remote_header(file.beginning, file.size, str(file))


def _tokenizer(text_files: TextFiles, rows: int, has_processor: bool) -> dict[str, bytes]:
    repository = text_files.tokenizer
    tokenizer = read_json(repository, "tokenizer.json")
    if tokenizer is None:
        return {"tokenizer.ggml.model": encode("none")}
    config = read_json(repository, TOKENIZER_CONFIG) or {}
    if "added_tokens_decoder" not in config and has_optional(repository, SPECIAL_TOKENS):  # Only then transformers reads it.
        config |= read_json(repository, SPECIAL_TOKENS) or {}
    templates = text_files.templates(has_processor=has_processor)
    files = TokenizerFiles(tokenizer, config, templates, text_files.generation(), str(repository))
    return files.metadata(rows)
