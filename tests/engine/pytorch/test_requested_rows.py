"""The last layer's MLP computes only the rows whose logits are requested."""

import torch
from torch import nn

from dsd_engine.pytorch.fast_paths import SelectedRowsMlp

HIDDEN = torch.arange(12.0).reshape(1, 4, 3)


class Doubling(nn.Module):
    """Notes how many rows it is given."""

    def __init__(self) -> None:
        super().__init__()
        self.rows: list[int] = []

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        self.rows.append(hidden.shape[1])
        return hidden * 2


def test_only_the_requested_rows_are_computed_if_they_are_few() -> None:
    mlp = SelectedRowsMlp(doubling := Doubling())
    mlp.ask([1, 3], of=4)
    output = mlp(HIDDEN)
    assert doubling.rows == [2]
    assert torch.equal(output[:, [1, 3]], 2 * HIDDEN[:, [1, 3]])
    assert not output[:, [0, 2]].any()


def test_the_mlp_is_skipped_if_no_row_is_requested() -> None:
    mlp = SelectedRowsMlp(doubling := Doubling())
    mlp.ask([], of=4)
    assert not mlp(HIDDEN).any()
    assert doubling.rows == []


def test_all_rows_are_computed_if_most_are_requested_or_there_is_no_selection() -> None:
    mlp = SelectedRowsMlp(doubling := Doubling())
    for rows in ([0, 1, 3], None):
        mlp.ask(rows, of=4)
        assert torch.equal(mlp(HIDDEN), 2 * HIDDEN)
    assert doubling.rows == [4, 4]
