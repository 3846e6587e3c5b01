"""Which frames of a batch share a pass, where llama.cpp lets a pass skip the KV cells of absent sessions."""

from types import SimpleNamespace

import pytest

from dsd_core.decoding.frames import Frame
from dsd_node.stage.batch import BatchItem, divide_batch
from dsd_node.stage.prefill_costs import PrefillCosts

DEPTH, DECODE_SECONDS = 32_000, 0.06


def measured(fixed_seconds, row_seconds=0.002, deep_row_seconds=0.003):
    costs = PrefillCosts()
    for rows in (64, 64, 512):
        costs.add(rows, fixed_seconds + rows * row_seconds)
    costs.add(128, fixed_seconds + 128 * deep_row_seconds, depth=DEPTH)
    return costs


def rows_by_pass(costs, decode_rows, prompt_rows, cells):
    frames = [(rows, None) for rows in decode_rows] + [(rows, object()) for rows in prompt_rows]
    items = [BatchItem(SimpleNamespace(prompt=prompt), Frame((None,) * rows, 0), None, cells) for rows, prompt in frames]
    return [[len(item.frame.nodes) for item in part] for part in divide_batch(items, costs, DECODE_SECONDS)]


def test_the_cost_of_attention_is_what_depth_adds_to_a_row():
    assert measured(0.05).cell_seconds * DEPTH == pytest.approx(0.001)


def test_each_deep_prompt_takes_a_pass_of_its_own_after_the_group():
    assert rows_by_pass(measured(0.05), [4, 4], [140, 100], DEPTH) == [[4, 4], [140], [100]]


def test_a_short_chunk_joins_the_groups_pass():
    assert rows_by_pass(measured(0.05), [4, 4], [8], DEPTH) == [[4, 4, 8]]


def test_prompts_share_a_pass_that_uploads_experts():
    assert rows_by_pass(measured(1.0), [4, 4], [140, 100], DEPTH) == [[4, 4, 140, 100]]


@pytest.mark.parametrize("cells", [0, 500])
def test_prompts_share_a_pass_without_many_cells_to_skip_even_if_passes_have_no_fixed_cost(cells):
    assert rows_by_pass(measured(0.0), [4, 4], [140, 100], cells) == [[4, 4, 140, 100]]
