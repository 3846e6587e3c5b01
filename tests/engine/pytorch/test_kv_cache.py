"""Reserving, writing, reading and freeing a session's KV cache."""

import weakref
from collections.abc import Iterator

import numpy as np
import pytest
import torch

from dsd_core.errors import OutOfCapacity
from dsd_engine.pytorch import kv_cache
from dsd_engine.pytorch.kv_cache import KvLayout, KvStore
from dsd_engine.pytorch.span import Span
from tests.engine.pytorch.conftest import Tiny

CPU = torch.device("cpu")
LAYOUT = KvLayout(((3, 4, 4),) * 2, torch.float32)


def new_rows(count: int, first: float) -> torch.Tensor:
    """Keys [1, heads, count, head_dim] whose values are their row's number."""
    return (torch.arange(count) + first).view(1, 1, count, 1).expand(1, 3, count, 4).contiguous()


@pytest.mark.faults("core")
def test_a_kv_store_allocates_the_predicted_bytes(llama: Tiny) -> None:
    span = Span.load(llama.source, range(0, 2), dtype="bf16")
    store = span.reserve(10)
    assert store.capacity == 10
    assert store.nbytes == span.kv_bytes(10) == 2 * 2 * 2 * 8 * 2 * 10  # layers, k and v, heads, head_dim, bytes


def test_stored_prefixes_keep_their_layout_name_and_byte_order(llama: Tiny) -> None:
    span = Span.load(llama.source, range(0, 2))
    assert span.open_archive().layout.endswith(" KvLayout(layers=2, heads=2, head_dim=8, dtype=torch.float32)")
    store, block = span.reserve(8), torch.randn(2, 2, 2, 3, 8)  # layers, keys and values, heads, tokens, head_dim
    store.write_slots(0, 3, block.flatten())
    store.tree.begin(3)
    assert torch.equal(store._layers[1][0][0, :, :3], block[1, 0])
    assert torch.equal(store.read_tokens([1, 2, 3]), block.flatten())


def test_closing_a_kv_store_frees_its_memory() -> None:
    store = KvStore(LAYOUT, 8, CPU)
    block = weakref.ref(store._layers[0][0].untyped_storage())
    store.close()
    assert store.nbytes == 0
    assert block() is None
    store.close()
    with pytest.raises(ValueError, match="KV cache is closed"):
        store.writer(np.array([0]), 1)


@pytest.mark.parametrize("slots", [[2, 3, 4], [4, 0, 2], [1, 3, 2, 4], [3]])
def test_rows_go_to_their_slots(slots: list[int]) -> None:
    store = KvStore(LAYOUT, 8, CPU)
    writer = store.writer(np.array(slots), used=5)
    keys, values = writer.update(new_rows(len(slots), 1.0), new_rows(len(slots), 11.0), 1)
    assert keys.shape == values.shape == (1, 3, 5, 4)
    assert keys[0, 0, slots, 0].tolist() == [1.0 + row for row in range(len(slots))]
    assert values[0, 2, slots, 3].tolist() == [11.0 + row for row in range(len(slots))]
    others = sorted(set(range(5)) - set(slots))
    assert not keys[0, :, others].any()
    assert not store._layers[0][0].any()


def test_update_returns_a_view_of_the_kv_cache() -> None:
    store = KvStore(LAYOUT, 8, CPU)
    keys, _ = store.writer(np.array([0]), used=1).update(new_rows(1, 1.0), new_rows(1, 1.0), 0)
    assert keys.data_ptr() == store._layers[0][0].data_ptr()


def test_slots_can_be_erased() -> None:
    store = KvStore(LAYOUT, 8, CPU)
    store.writer(np.array([0, 1]), used=2).update(new_rows(2, torch.nan), new_rows(2, torch.nan), 0)
    store.erase(np.array([0, 1]))
    assert not store._layers[0][0].any()


def test_a_failed_grow_leaves_the_kv_store_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    """A GPU may run out of memory after some layers were already allocated."""
    store = KvStore(LAYOUT, 8, CPU)
    store.tree.take(np.array([1, 2]), np.array([0, 1]), np.array([0, 1]))
    for layer in range(2):
        store.writer(np.array([0, 1]), used=2).update(new_rows(2, 1.0), new_rows(2, 11.0), layer)
    before, allocate = [keys.clone() for keys, _ in store._layers], kv_cache._allocate

    def allocate_one(layout: KvLayout, slots: int, device: torch.device) -> Iterator[kv_cache.Layer]:
        yield next(allocate(layout, slots, device))
        raise OutOfCapacity("there is no more")

    monkeypatch.setattr(kv_cache, "_allocate", allocate_one)
    with pytest.raises(OutOfCapacity):
        store.grow(1 << 12)
    assert (store.capacity, store.nbytes) == (8, LAYOUT.nbytes(8))
    assert all(torch.equal(keys, old) for (keys, _), old in zip(store._layers, before, strict=True))


def test_a_kv_store_larger_than_available_memory_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(OutOfCapacity, match=r"slots need \d+ bytes, more than is left"):
        KvStore(LAYOUT, 1 << 50, CPU)
    monkeypatch.setattr(kv_cache, "available_bytes", lambda device: None)
    with pytest.raises(OutOfCapacity, match=r"slots need \d+ bytes, more than is left"):
        KvStore(LAYOUT, 1 << 50, CPU)
    monkeypatch.setattr(kv_cache, "available_bytes", lambda device: LAYOUT.nbytes(8))
    KvStore(LAYOUT, 8, CPU)
    with pytest.raises(OutOfCapacity):
        KvStore(LAYOUT, 9, CPU)
