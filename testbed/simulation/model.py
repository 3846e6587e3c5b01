"""A model without weights, whose next token is a hash of the whole prefix, and its runtime on a simulated machine."""

import asyncio
import hashlib
import math
import time
import zlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial, reduce
from typing import Any

from dsd_core.errors import OutOfCapacity
from dsd_core.planning.memory.model_parts import Ends, LayerParts, ModelParts, ModelSize
from dsd_core.wire.hidden import DType
from dsd_engine.model.shape import ModelShape
from dsd_engine.weights.retention.in_use import FileClaim
from testbed.simulation.loop import PROCESS
from testbed.simulation.span import VOCAB_SIZE, FakeSpan, extend, next_token, state_at

MIB, GIB = 1 << 20, 1 << 30
PROGRESS_SECONDS = 2.0
"""The longest interval between two progress reports of a download, at each of which it can be abandoned."""


class AsciiTokenizer:
    """One token for each character."""

    chat_template = None
    all_special_ids = (0,)
    eos_token_id = 0

    def __len__(self) -> int:
        return VOCAB_SIZE

    def encode(self, text: str, *, add_special_tokens: bool = True) -> list[int]:
        return list(text.encode("ascii", "replace"))

    def decode(self, token_ids, *, skip_special_tokens: bool = False) -> str:
        return "".join(map(chr, token_ids))

    def batch_decode(self, sequences) -> list[str]:
        return [self.decode(each) for each in sequences]

    def get_vocab(self) -> dict[str, int]:
        return {chr(token): token for token in range(VOCAB_SIZE)}


@dataclass(frozen=True)
class FakeModel:
    """Implements `Model`. Its sizes decide plans and durations, and nothing of that size is allocated."""

    name: str
    num_layers: int = 8
    layer_bytes: int = 256 * MIB
    token_bytes: int = 4096
    """The KV cache of one token in one layer."""
    end_bytes: int = 64 * MIB
    """The size of the embedding, and that of the LM head."""
    hidden_size: int = 64
    max_positions: int = 8192

    architecture = "simulated"
    revision = ""
    arithmetic = ""

    @cached_property
    def weights_id(self) -> str:
        return hashlib.sha256(self.name.encode()).hexdigest()

    @cached_property
    def salt(self) -> int:
        return zlib.crc32(self.name.encode())

    @cached_property
    def shape(self) -> ModelShape:
        sizes = self.num_layers, self.hidden_size, VOCAB_SIZE, self.max_positions
        # F32 is never compressed, so a scenario sets the bytes of a row by `hidden_size`.
        return ModelShape(self.weights_id, *sizes, fingerprint=self.weights_id, quantisation="F32")

    @cached_property
    def parts(self) -> ModelParts:
        layer = LayerParts(self.layer_bytes, token_bytes=self.token_bytes)
        return ModelParts((layer,) * self.num_layers, Ends(self.end_bytes, self.end_bytes))

    def runtime(self, device: str = "auto", dtype: str = "auto") -> "FakeRuntime":
        return FakeRuntime(self, PROCESS.get().machine)

    def tokenizer(self) -> AsciiTokenizer:
        return AsciiTokenizer()

    def generation_settings(self) -> dict[str, Any]:
        return {"do_sample": False}

    def answer(self, prompt: Sequence[int], count: int) -> list[int]:
        """Return the next `count` tokens of the unsplit model."""
        path, tokens = reduce(extend, prompt, 0), [prompt[-1]]
        for _ in range(count):
            tokens.append(next_token(state_at(self.salt, self.num_layers, path), tokens[-1]))
            path = extend(path, tokens[-1])
        return tokens[1:]


SMALL = FakeModel("sim/small")
LLAMA_70B = replace(
    SMALL, name="sim/llama-70b", num_layers=80, layer_bytes=490 * MIB, end_bytes=700 * MIB, hidden_size=8192,
    max_positions=131_072,
)  # fmt: skip


@dataclass(frozen=True)
class FakeRuntime:
    """Implements `Runtime` for a machine with one device."""

    model: FakeModel
    machine: Any

    other_devices = ()
    build = "simulated"
    dtype = DType.FLOAT32

    @property
    def device(self) -> str:
        return "cuda" if self.gpus else "cpu"

    @property
    def gpus(self) -> list[str]:
        return [self.machine.computer.gpu] if self.machine.computer.gpu else []

    def with_memory(self, options) -> "FakeRuntime":
        return self

    def parts(self) -> ModelParts:
        return self.model.parts

    def size(self, positions: int, sessions: int = 1) -> ModelSize:
        return self.model.parts.size(positions, sessions)

    def usable_bytes(self) -> int:
        return self.machine.computer.memory

    def head_layers(self) -> float:
        return self.model.end_bytes / self.model.layer_bytes

    def is_at_hand(self, layers: range) -> bool:
        return False

    def download_bytes(self, layers: range) -> int:
        size = self.parts().size()
        return size.span_bytes(layers) - size.buffers

    def is_stored(self, layers: range) -> bool:
        return all((self.model.name, layer) in self.machine.stored for layer in layers)

    def download(self, layers: range, progress=None) -> FileClaim:
        loop, nbytes = asyncio.get_running_loop(), self.model.layer_bytes
        seconds = nbytes / self.machine.computer.download_bytes_per_second
        reports = max(1, math.ceil(seconds / PROGRESS_SECONDS))
        for done, layer in enumerate(layers):
            if (self.model.name, layer) in self.machine.stored:
                continue
            for report in range(reports):
                if progress:
                    loop.in_step(partial(progress, int((done + report / reports) * nbytes), len(layers) * nbytes))
                time.sleep(seconds / reports)
            loop.in_step(partial(self.machine.stored.add, (self.model.name, layer)))
        return FileClaim()

    def load(self, layers: range, progress=None) -> FakeSpan:
        span = FakeSpan(self.model, layers, self.machine)
        if span.free_bytes() < 0:
            raise OutOfCapacity(f"layers {layers.start}:{layers.stop} do not fit the free memory", "close other programs")
        self.download(layers, progress)
        time.sleep(self.machine.computer.load_seconds)
        asyncio.get_running_loop().in_step(partial(self.machine.note_loaded, span))
        return span

    def load_blank(self, layers: range) -> FakeSpan:
        return FakeSpan(self.model, layers, self.machine, self.machine.computer.speed_test_error)
