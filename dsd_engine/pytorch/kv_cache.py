"""The PyTorch backend's KV cache for one session on one span, reserved up front and freed on close.

Each layer has a K and a V tensor [heads, slots, width]. Attention reads the used slots as views, and rollback never copies. The
cache grows layer by layer and frees old memory as it goes, so two full copies never coexist.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import chain

import numpy as np
import torch
from numpy.typing import NDArray

from dsd_core.errors import ErrorText, OutOfCapacity
from dsd_engine.model.host_memory import available_bytes, private_block, release_pages
from dsd_engine.pytorch.device_errors import is_out_of_memory
from dsd_engine.pytorch.slots import TreeSlots


@dataclass(frozen=True)
class KvLayout:
    """The dimensions and dtype of one KV cache slot, which holds one token."""

    shapes: tuple[tuple[int, int, int], ...]
    """Each layer's number of heads, and the width of a head's key and of its value."""
    dtype: torch.dtype

    def elements(self, slots: int) -> list[int]:
        """Return the number of values that each layer holds in `slots` slots."""
        return [heads * (keys + values) * slots for heads, keys, values in self.shapes]

    def nbytes(self, slots: int) -> int:
        return self._slot_bytes * slots

    @cached_property
    def _slot_bytes(self) -> int:
        return sum(self.elements(1)) * self.dtype.itemsize

    def halves(self, layer: int, block: torch.Tensor, slots: int) -> "Layer":
        """View the flat `block` of a layer as its keys and its values."""
        heads, keys, values = self.shapes[layer]
        cut = heads * slots * keys
        return block[:cut].view(1, heads, slots, keys), block[cut:].view(1, heads, slots, values)


Layer = tuple[torch.Tensor, torch.Tensor]
"""One layer's KV cache: a K and a V tensor, each of shape [1, heads, slots, width]."""


class KvStore:
    """A preallocated KV cache for one session, with the mapping from tree tokens to slots."""

    def __init__(self, layout: KvLayout, slots: int, device: torch.device) -> None:
        """Allocate and zero a KV cache of `slots` tokens. Raises OutOfCapacity if it does not fit."""
        self.capacity = slots
        self._layout = layout
        self._device = device
        _require(layout.nbytes(slots), slots, device)
        self._layers = [(keys.zero_(), values.zero_()) for keys, values in _allocate(layout, slots, device)]
        self.tree = TreeSlots(slots)

    @staticmethod
    def of(kv_cache: object) -> "KvStore":
        assert isinstance(kv_cache, KvStore), "the KV cache must belong to this backend"
        return kv_cache

    @property
    def nbytes(self) -> int:
        return sum(keys.nbytes + values.nbytes for keys, values in self._layers)

    @property
    def closed(self) -> bool:
        return not self._layers

    def close(self) -> None:
        """Free the KV cache, immediately unless a forward pass is still reading it. Idempotent."""
        self._layers = []

    def grow(self, slots: int) -> None:
        """Grow the KV cache to a total of `slots` tokens. On OutOfCapacity, its contents and capacity are unchanged."""
        self._require_open()
        more = self._layout.nbytes(slots) - self.nbytes
        twice = max(keys.nbytes + values.nbytes for keys, values in self._layers)  # one layer exists twice during the move
        _require(more + twice, slots, self._device)
        try:
            self._move(slots)
        except OutOfCapacity:
            with suppress(OutOfCapacity):  # layers that stay larger are harmless, and `nbytes` counts them
                self._move(self.capacity)
            raise
        self.capacity = slots
        self.tree.grow(slots)

    def shrink(self, length: int, slots: int) -> None:
        """Reduce the capacity of a cache that holds only the tree tokens 1 to `length`."""
        held = self.tree.slots_of(range(1, length + 1))
        if (held != np.arange(length)).any():  # Freed branches have left gaps.
            index = torch.tensor(held, device=self._device)
            for half in chain.from_iterable(self._layers):
                half[:, :, :length] = half.index_select(2, index)
        self.capacity, self.tree = slots, TreeSlots(slots)
        self.tree.begin(length)
        with suppress(OutOfCapacity):  # as in `grow`
            self._move(slots)

    def copy_from(self, other: "KvStore", line: Sequence[int]) -> None:
        """Fill this empty cache with a path of tree tokens from `other`, renumbered 1, 2, ...

        Raises OutOfCapacity if any of them has been freed.
        """
        other._require_open()
        if not other.tree.has(line):
            raise OutOfCapacity("part of the prefix to copy was freed", "prefill it again")
        slots = other.tree.slots_of(line)
        runs = np.split(slots, np.flatnonzero(np.diff(slots) != 1) + 1) if len(slots) else []
        for layer, source in zip(self._layers, other._layers, strict=True):
            for new, old in zip(layer, source, strict=True):
                first = 0
                for run in runs:  # a single run, unless freed branches left gaps
                    new.narrow(2, first, len(run)).copy_(old.narrow(2, int(run[0]), len(run)))
                    first += len(run)
        self.tree.begin(len(line))

    def read_tokens(self, rows: Sequence[int]) -> torch.Tensor:
        """Return a copy in host memory of these tree tokens: each layer's KV cache [heads, rows, width], flattened."""
        slots = torch.tensor(self.tree.slots_of(rows), device=self._device)
        return torch.cat([half.index_select(2, slots).flatten() for half in chain.from_iterable(self._layers)]).cpu()

    def move_to_host(self) -> bool:
        """Move the cache to host memory, where it can only be read. Return False if it does not fit there."""
        if self._device.type != "cpu":
            if (free := available_bytes()) is not None and self.nbytes > free:
                return False
            self._layers, self._device = [(keys.cpu(), values.cpu()) for keys, values in self._layers], torch.device("cpu")
        return True

    def write_slots(self, start: int, count: int, values: torch.Tensor) -> None:
        """Fill `count` consecutive slots with values in the order that `read_tokens` returns."""
        for number, block in enumerate(torch.split(values, self._layout.elements(count))):
            for half, new in zip(self._layers[number], self._layout.halves(number, block, count), strict=True):
                half.narrow(2, start, count).copy_(new)

    def _move(self, slots: int) -> None:
        """Reallocate each layer with `slots` slots, stopping at the first layer that already has that size."""
        for number, block in enumerate(_allocate(self._layout, slots, self._device)):
            if self._layers[number][0].shape[2] == slots:
                return
            self._replace(number, block)

    def _replace(self, number: int, block: Layer) -> None:
        """Copy a layer's used slots into `block`, and free its old memory before the next layer is moved."""
        old, used = self._layers[number], self.tree.used
        for new, source in zip(block, old, strict=True):
            new[:, :, :used].copy_(source[:, :, :used])
            new[:, :, used:].zero_()
        self._layers[number] = block
        if self._device.type == "cpu":
            release_pages(old[0].data_ptr(), old[0].nbytes + old[1].nbytes)

    def _require_open(self) -> None:
        if not self._layers:
            raise ValueError("the session's KV cache is closed; open a new session")

    def writer(self, slots: NDArray[np.int64], used: int) -> "SlotWriter":
        """Return the view for one forward pass, which writes to `slots` and reads the first `used` slots.

        Raises ValueError if the KV cache is closed.
        """
        self._require_open()
        return SlotWriter(self._layers, slots, used)

    def erase(self, slots: NDArray[np.int64]) -> None:
        """Zero the given KV slots. A NaN or infinity would corrupt other rows even with an attention weight of 0."""
        for keys, values in self._layers:
            index = torch.tensor(slots, device=keys.device)
            keys.index_fill_(2, index, 0)
            values.index_fill_(2, index, 0)


def _require(nbytes: int, slots: int, device: torch.device) -> None:
    available = available_bytes(device)
    if available is not None and nbytes > available:
        raise OutOfCapacity(_refusal(nbytes, slots))


def _refusal(nbytes: int, slots: int) -> str:
    return ErrorText(f"{slots} slots need {nbytes} bytes, more than is left", "close sessions or ask for fewer slots")


def _allocate(layout: KvLayout, slots: int, device: torch.device) -> Iterator[Layer]:
    """Yield each layer's uninitialised K and V tensors, which lie side by side. Raises OutOfCapacity on failure.

    The caller must zero whatever it does not write. That commits the pages, which the operating system allocates lazily, and
    removes stale bytes that could read as NaN.
    """
    sizes = layout.elements(slots)
    try:
        if device.type == "cpu":  # one mapping, since single layers may be too small for huge pages
            blocks = iter(torch.split(torch.frombuffer(private_block(layout.nbytes(slots)), dtype=layout.dtype), sizes))
        else:
            blocks = (torch.empty(size, dtype=layout.dtype, device=device) for size in sizes)
        for layer, block in enumerate(blocks):
            yield layout.halves(layer, block, slots)
    except (RuntimeError, MemoryError, OSError, OverflowError) as error:
        if device.type != "cpu" and not is_out_of_memory(error):
            raise
        raise OutOfCapacity(_refusal(layout.nbytes(slots), slots)) from error


class SlotWriter:
    """A session's KV cache during one forward pass, which extends it and reads all used slots."""

    def __init__(self, layers: list[Layer], slots: NDArray[np.int64], used: int) -> None:
        self._layers = layers
        self._used = used
        self._first = int(slots[0])
        self._count = len(slots)
        is_run = self._count == 1 or bool((np.diff(slots) == 1).all())
        self._index = None if is_run else torch.tensor(slots, device=layers[0][0].device)

    def update(self, keys: torch.Tensor, values: torch.Tensor, layer: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Store a layer's new keys and values [1, heads, rows, width], and return views [1, heads, used, width].

        `layer` counts from the span's first.
        """
        stored_keys, stored_values = self._layers[layer]
        self._store(stored_keys, keys)
        self._store(stored_values, values)
        return stored_keys.narrow(2, 0, self._used), stored_values.narrow(2, 0, self._used)

    def _store(self, stored: torch.Tensor, new: torch.Tensor) -> None:
        if self._index is None:
            stored.narrow(2, self._first, self._count).copy_(new)
        else:
            stored.index_copy_(2, self._index, new)
