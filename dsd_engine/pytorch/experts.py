"""The choice between transformers' two kernels for a mixture's experts on a GPU, by the rows of a pass.

On most GPUs, `grouped_mm` waits for the device and then loops over all experts on the host. `batched_mm` does neither, but
copies the chosen experts of every row. `generate` makes the same choice between prefill and decoding.
"""

from typing import Any

import torch

NAME = "dsd_by_rows"

MAX_COPIED_BYTES = 512 << 20
"""The most weights that a pass of several rows may copy at once: a quarter of the headroom, or ten rows of Qwen3-30B-A3B."""


def is_batched(rows: int, copied_bytes: int) -> bool:
    """Return whether a pass that would copy so many bytes uses `batched_mm`. Only then can a CUDA graph hold it."""
    return rows == 1 or copied_bytes <= MAX_COPIED_BYTES


def experts_by_rows(module: Any, hidden: torch.Tensor, chosen: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    """Apply the experts `chosen` [rows, top_k] to `hidden` [rows, hidden_size], and sum their outputs by `weights`."""
    from transformers.integrations.moe import ALL_EXPERTS_FUNCTIONS

    copied = chosen.numel() * module.gate_up_proj.nbytes // len(module.gate_up_proj)
    kernel = "batched_mm" if is_batched(len(hidden), copied) else "grouped_mm"
    output: torch.Tensor = ALL_EXPERTS_FUNCTIONS[kernel](module, hidden, chosen, weights)
    return output


def register() -> str:
    """Register `experts_by_rows` as an experts implementation of transformers, and return its name. Idempotent."""
    from transformers.integrations.moe import ExpertsInterface

    ExpertsInterface.register(NAME, experts_by_rows)
    return NAME
