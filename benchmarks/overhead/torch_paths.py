"""Time a pass of the PyTorch backend on one core, without each of its optimisations in turn.

    python -m benchmarks torch_paths [--model dsd-embedded] [--layers 8] [--repeats 100]

A figure is the processor time of the model's last layers, relative to that with all optimisations. The variants take turns.
"""

import argparse
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from statistics import median
from unittest import mock

import torch
from rich.console import Console
from rich.table import Table

from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import Span
from dsd_engine.pytorch import decoder, fast_paths, linear
from dsd_node.stage.synthetic_pass import time_synthetic_pass

WITHOUT: dict[str, AbstractContextManager[object]] = {
    "nothing": nullcontext(),
    "weight layouts": mock.patch.object(linear, "_is_tuned", return_value=False),
    "all fast paths": mock.patch.object(fast_paths, "apply_fast_paths", lambda base: base.forward),
    "fast norm": mock.patch.object(fast_paths, "fast_norm", lambda norm: norm),
    "direct calls": mock.patch.object(fast_paths, "_called_directly", lambda kind: kind),
    "selected rows": mock.patch.object(decoder, "_replace_last_mlp", return_value=None),
}
PROMPT_ROWS = 64


def pass_seconds(span: Span, rows: int) -> float:
    time_synthetic_pass(span, 1)  # Another variant has just displaced this one from the processor's caches.
    began = time.process_time()
    time_synthetic_pass(span, rows, is_prompt=rows == PROMPT_ROWS)
    return time.process_time() - began


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="dsd-embedded", help="A model with safetensors weights.")
    parser.add_argument("--layers", type=int, default=8, help="The most layers to load for each variant.")
    parser.add_argument("--repeats", type=int, default=100, help="Passes per figure.")
    given = parser.parse_args(arguments)
    torch.set_num_threads(1)
    model, spans = find_model(given.model), []
    for patch in WITHOUT.values():
        with patch:
            spans.append(model.runtime("cpu", "float32").load(range(model.shape.num_layers)[-given.layers :]))
    columns = []
    for rows in (1, 4, PROMPT_ROWS):
        rounds = [[pass_seconds(span, rows) for span in spans] for _ in range(given.repeats)]
        columns.append([f"{median(each[index] / each[0] for each in rounds):.3f}" for index in range(len(spans))])
    table = Table("without", "1 row", "4 rows", f"prefill of {PROMPT_ROWS}", title=given.model)
    for row in zip(WITHOUT, *columns, strict=True):
        table.add_row(*row)
    Console().print(table)
