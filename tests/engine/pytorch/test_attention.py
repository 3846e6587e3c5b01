"""Tree masks with sliding windows, and tree attention against a naive reference."""

import functools
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from dsd_engine.pytorch import attention
from dsd_engine.pytorch.attention import MAX_FOLDED_ROWS, TreeMask, attend, fold, unfold
from tests.engine.pytorch.conftest import assert_same_scores

CPU = torch.device("cpu")


def tree_mask(visible: list[list[int]], positions: list[int], slot_positions: list[int]) -> TreeMask:
    rows = np.array(visible, dtype=bool)
    return TreeMask(rows, np.array(positions), np.array(slot_positions), torch.float32, CPU)


def test_the_tree_mask_hides_tokens_that_are_not_ancestors() -> None:
    mask = tree_mask([[1, 0, 1]], [1], [0, 1, 1]).within(None)
    assert mask is not None
    assert mask.tolist() == [[0.0, -torch.inf, 0.0]]


def test_a_sliding_window_is_measured_in_tree_depth() -> None:
    masks = tree_mask([[1, 1, 0, 1]], [2], [0, 1, 5, 2])
    mask = masks.within(2)
    assert mask is not None
    assert mask.tolist() == [[-torch.inf, 0.0, -torch.inf, 0.0]]
    assert masks.within(3) is masks.within(None)


def test_the_mask_is_none_if_every_slot_is_visible() -> None:
    assert tree_mask([[1, 1]], [1], [0, 1]).within(None) is None
    assert tree_mask([[1, 1]], [1], [0, 1]).within(1) is not None


def test_a_mask_is_made_once_and_repeated_for_the_heads_of_a_group() -> None:
    masks = tree_mask([[1, 0], [1, 1]], [0, 1], [0, 1])
    mask = masks.within(None, 3)
    assert mask is not None
    assert mask.tolist() == [[0.0, -torch.inf]] * 3 + [[0.0, 0.0]] * 3
    assert masks.within(None, 3) is mask


@pytest.mark.parametrize("groups", [1, 4])
@pytest.mark.parametrize("nodes", [1, 5, MAX_FOLDED_ROWS])
@pytest.mark.parametrize("masked", [True, False])
def test_tree_attention_matches_a_naive_reference(groups: int, nodes: int, masked: bool) -> None:
    torch.manual_seed(0)
    key_heads, dim, used = 2, 8, nodes + 3
    query = torch.randn(1, nodes, key_heads * groups, dim).transpose(1, 2)
    keys, values = torch.randn(2, 1, key_heads, used + 4, dim).narrow(3, 0, used)
    visible = torch.rand(nodes, used) < 0.5 if masked else torch.ones(nodes, used, dtype=torch.bool)
    visible[:, 0] = True
    masks = TreeMask(visible.numpy(), np.zeros(nodes, dtype=np.int64), np.zeros(used, dtype=np.int64), torch.float32, CPU)
    output = unfold(attend(fold(query, key_heads), keys, values, masks, scaling=0.3), nodes)

    scores = query @ keys.repeat_interleave(groups, 1).transpose(2, 3) * 0.3
    weights = scores.masked_fill(~visible, -torch.inf).softmax(-1)
    expected = (weights @ values.repeat_interleave(groups, 1)).transpose(1, 2)
    assert_same_scores(output, expected)


@pytest.fixture
def thread_blocks(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Stand in for CUDA's memory-efficient kernel, and list the thread blocks that it would start for each call."""
    blocks = []

    def efficient_attention(query, key, value, bias, wants_log_sums, scale):
        batch, heads, rows, _ = query.shape
        assert bias.shape == (batch, heads, rows, key.shape[2])
        assert query.stride(3) == key.stride(3) == value.stride(3) == bias.stride(3) == 1
        blocks.append(batch * heads * -(-rows // 64))
        scores = query @ key.transpose(2, 3) * scale + bias
        return scores.softmax(3) @ value, torch.nn.functional.pad(scores.logsumexp(3), (0, -rows % 32), value=torch.inf), 0, 0

    monkeypatch.setattr(attention, "has_efficient_kernel", lambda device: True)
    monkeypatch.setattr(attention, "splits_attention", functools.cache(attention.splits_attention.__wrapped__))
    monkeypatch.setattr(torch.ops.aten, "_scaled_dot_product_efficient_attention", efficient_attention)
    assert attention.splits_attention(CPU, torch.float32)
    blocks.clear()
    return blocks


@pytest.mark.parametrize("window", [None, 300])
@pytest.mark.parametrize(("used", "blocks"), [(2047, []), (2048, [64]), (2311, [72]), (16_007, [256])])
def test_long_attention_is_split_over_many_thread_blocks_with_the_same_output(thread_blocks, used, blocks, window) -> None:
    torch.manual_seed(0)
    query, (keys, values) = torch.randn(1, 8, 3 * 4, 8), torch.randn(2, 1, 8, used + 4, 8).narrow(3, 0, used)
    visible, positions = np.random.default_rng(0).random((3, used)) < 0.9, np.arange(used)
    masks = TreeMask(visible, positions[-3:], positions, torch.float32, CPU)
    output = attend(query, keys, values, masks, 0.9, window)
    expected = (query @ keys.transpose(2, 3) * 0.9 + masks.within(window, 4)).softmax(3) @ values
    assert_same_scores(output, expected)
    assert thread_blocks == blocks


@pytest.mark.parametrize(("has_flash", "blocks"), [(True, []), (False, [64])])
def test_long_attention_without_a_mask_is_left_to_the_flash_kernel(thread_blocks, monkeypatch, has_flash, blocks) -> None:
    monkeypatch.setattr(torch.backends.cuda, "can_use_flash_attention", lambda parameters: has_flash)
    query, (keys, values) = torch.randn(1, 8, 4, 8), torch.randn(2, 1, 8, 2048, 8)
    output = attend(query, keys, values, tree_mask([[1] * 2048], [2047], list(range(2048))), 0.5)
    assert_same_scores(output, (query @ keys.transpose(2, 3) * 0.5).softmax(3) @ values)
    assert thread_blocks == blocks


def test_a_kernel_that_is_missing_or_differs_leaves_attention_unsplit(thread_blocks, monkeypatch) -> None:
    kernel = torch.ops.aten._scaled_dot_product_efficient_attention

    def in_base_2(*given, **named):
        outputs, log_sums, *_ = kernel(*given, **named)
        return outputs, log_sums * 1.4427

    def missing(*given, **named):
        raise RuntimeError("cutlassF: no kernel found to launch!")

    for broken in (in_base_2, missing):
        monkeypatch.setattr(torch.ops.aten, "_scaled_dot_product_efficient_attention", broken)
        assert not attention.splits_attention.__wrapped__(CPU, torch.float32)


def test_a_prefill_chunk_gives_the_kernel_no_heads_with_a_stride_of_zero(monkeypatch) -> None:
    """With them, CUDA's memory-efficient kernel masks the last of 64 k + 1 rows like the first (pytorch#191937)."""
    kernel = Mock(wraps=attention.scaled_dot_product_attention)
    monkeypatch.setattr(attention, "scaled_dot_product_attention", kernel)
    positions = np.arange(193)
    masks = TreeMask(positions <= positions[:, None], positions, positions, torch.float32, CPU)
    attend(torch.randn(1, 2, 193 * 4, 8), *torch.randn(2, 1, 2, 193, 8), masks)
    assert [each.shape[2] for each in kernel.call_args.args] == [193] * 3
    assert all(each.stride(1) for each in kernel.call_args.args)
