"""Choose PyTorch's device and dtype, and compare that device with the CPU before it serves."""

import logging
import warnings
from functools import cache

import numpy as np
import torch

from dsd_core.errors import OutOfCapacity, PeerLost, UsageError
from dsd_engine.pytorch.attention import MAX_FOLDED_ROWS, TreeMask, attend, fold, unfold
from dsd_engine.pytorch.checkpoint import Checkpoint
from dsd_engine.pytorch.device_errors import device_errors
from dsd_engine.pytorch.families import family_of
from dsd_engine.pytorch.kv_cache import KvLayout, KvStore
from dsd_engine.pytorch.stored_model import StoredModel
from dsd_engine.pytorch.weight_file import DTYPES
from dsd_engine.weights.hub.repository import one_line

log = logging.getLogger(__name__)

CPU = torch.device("cpu")
DTYPE_NAMES = {
    "fp32": torch.float32,
    "float32": torch.float32,
    "bf16": torch.bfloat16,
    "bfloat16": torch.bfloat16,
    "fp16": torch.float16,
    "float16": torch.float16,
}

CHECKED_HEAD_DIMS = (64, 128, 256)
CHECKED_PASSES = ((1, 40), (4, 40), (1, 1100), (4, 1100), (MAX_FOLDED_ROWS // 4 + 1, 300))
"""The rows and used KV slots of each pass. Metal changes its attention kernel at 8 query rows and at 1,024 slots. The
last pass is not folded, and leaves one row for the last of CUDA's tiles."""
MAX_ERROR = 0.1
"""The largest relative error of a row that counts as rounding. That of bfloat16 is about 0.01, and a wrong kernel's about 1."""


def choose(source: StoredModel, device: str, dtype: str, swarm_dtype: str = "") -> tuple[torch.device, torch.dtype]:
    """Return a device that computes like the CPU, and its dtype.

    Raises OutOfCapacity if the GPU is full, or UsageError unless "auto" can fall back to the CPU.
    """
    with warnings.catch_warnings(action="ignore"):  # PyTorch describes an unsupported GPU in a dozen lines.
        chosen = choose_device(device)
        try:
            with device_errors(chosen):
                chosen_dtype = choose_dtype(dtype, chosen, source, swarm_dtype)
                if chosen == CPU or (error := _error_against_cpu(chosen, chosen_dtype)) <= MAX_ERROR:
                    return chosen, chosen_dtype
            cause = f"the device {chosen} computes wrong results with PyTorch {torch.__version__} (relative error {error:.2g})"
        except PeerLost as failure:
            cause = failure.cause
        except TypeError as unsupported:  # Metal has no bfloat16 before macOS 14.
            cause = f"the device {chosen} cannot compute this model ({one_line(unsupported)})"
        except OutOfCapacity as full:
            raise OutOfCapacity(full.cause, "end the other programs that use it", "pass `--device cpu`") from full
    if device != "auto":
        raise UsageError(cause, "install a build of PyTorch for this GPU", "pass `--device cpu`")
    log.warning("%s, so the CPU computes; install a build of PyTorch for this GPU", cause)
    return CPU, choose_dtype(dtype, CPU, source, swarm_dtype)


def choose_device(device: str) -> torch.device:
    """Resolve a device name; "auto" is CUDA, else a Mac's GPU, else the CPU. Raises UsageError if it is unavailable."""
    if device == "auto":
        chosen = torch.device("cuda" if torch.cuda.is_available() else "mps" if torch.backends.mps.is_available() else "cpu")
    else:
        try:
            chosen = torch.device(device)
            torch.empty(0, device=chosen)
        except (RuntimeError, AssertionError, ImportError) as error:
            raise UsageError(f"there is no device {device!r} here", "use cpu, cuda, mps or auto") from error
    if chosen.type == "cuda":  # cuDNN plans its attention anew for every shape, and each pass has another.
        torch.backends.cuda.enable_cudnn_sdp(False)
    if chosen.type != "cpu":
        _use_only_precompiled_kernels()
    return CPU if chosen.type == "cpu" else chosen


def _use_only_precompiled_kernels() -> None:
    """Stop PyTorch 2.13 and later from sending operators to Triton and its kin, which fail without a C compiler.

    Unlike TORCH_DISABLE_NATIVE_JIT, this also works in a program that has imported PyTorch before DSD.
    """
    if native := getattr(torch.backends, "python_native", None):
        for language in native.all_dsls:
            getattr(native, language).enabled = False


def choose_dtype(dtype: str, device: torch.device, source: StoredModel, swarm_dtype: str = "") -> torch.dtype:
    """Resolve a dtype name. Raises UsageError if it is unknown.

    On a CPU, "auto" is the swarm's dtype or else fp32. A GPU takes the swarm's only if that has 16 bits, and otherwise the
    checkpoint's. One without bf16 units has no fused attention for bf16, and takes fp16 instead if the model allows that.
    """
    if dtype in DTYPE_NAMES:
        return DTYPE_NAMES[dtype]
    if dtype != "auto":
        raise UsageError(f"there is no dtype {dtype!r}", "use auto, fp32, bf16 or fp16")
    chosen = DTYPE_NAMES.get(swarm_dtype, torch.float32)
    if device.type == "cpu":
        return chosen
    stored = DTYPES.get(source.tensors[Checkpoint(source).embedding].dtype, chosen)
    chosen = stored if stored.itemsize < chosen.itemsize else chosen
    if chosen == torch.bfloat16 and _emulates_bf16(device) and not family_of(source.config).overflows_fp16:
        return torch.float16
    return chosen


def _emulates_bf16(device: torch.device) -> bool:
    """Return whether the device is an NVIDIA GPU before Ampere, such as a T4 or an RTX 20."""
    is_nvidia = device.type == "cuda" and torch.cuda.is_available() and not torch.version.hip
    return is_nvidia and torch.cuda.get_device_capability(device) < (8, 0)


@cache
def _error_against_cpu(device: torch.device, dtype: torch.dtype) -> float:
    """Return the largest relative error of a row of `_attention_layer`. It is NaN if the device gives NaN."""
    errors = []
    for head_dim in CHECKED_HEAD_DIMS:
        for rows, used in CHECKED_PASSES:
            found, expected = (_attention_layer(head_dim, rows, used, *on) for on in ((device, dtype), (CPU, torch.float32)))
            errors.append((found - expected).norm(dim=1) / expected.norm(dim=1))
    return float(torch.cat(errors).max())


@torch.inference_mode()
def _attention_layer(head_dim: int, rows: int, used: int, device: torch.device, dtype: torch.dtype) -> torch.Tensor:
    """Run fixed random values through a projection, the KV cache and tree attention, with the strided views of a real pass."""
    random, hidden_size = torch.Generator().manual_seed(0), 64

    def normal(*shape: int) -> torch.Tensor:
        return torch.randn(shape, generator=random).to(device, dtype)

    cache = KvStore(KvLayout(((2, head_dim, head_dim),), dtype), used + 8, device)
    cache.writer(np.arange(used), used).update(normal(1, 2, used, head_dim), normal(1, 2, used, head_dim), 0)
    projected = torch.nn.functional.linear(normal(1, rows, hidden_size), normal(12 * head_dim, hidden_size) / hidden_size**0.5)
    query, key, value = torch.split(projected.view(1, rows, 12, head_dim).transpose(1, 2), [8, 2, 2], dim=1)
    positions = np.arange(used - rows, used)
    slots = positions[::-1].copy()  # Freed branches leave the slots out of order.
    key, value = cache.writer(slots, used).update(key, value, 0)
    mask = TreeMask(np.arange(used) <= positions[:, None], positions, np.arange(used), dtype, device)
    output = unfold(attend(fold(query, 2), key, value, mask), rows)
    return output.reshape(rows, -1).float().cpu()
