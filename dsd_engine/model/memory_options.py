"""A node's choices of how weights and KV cache are stored."""

from dataclasses import dataclass, field, replace
from pathlib import Path

from dsd_core.errors import UsageError
from dsd_core.planning.memory.layout import PASS_ROWS, MemoryLayout

KV_CACHE_BITS = {"f16": 16.0, "q8_0": 8.5}
"""Bits per element of each KV cache type."""
AUTO_KV_TYPE = "auto"
"""The value of `--kv-cache-type` that leaves the type to the memory planner."""


@dataclass(frozen=True, slots=True)
class MemoryOptions:
    """The options of the llama.cpp backend that trade speed or precision for memory."""

    kv_cache_type: str = "f16"
    may_quantise_kv: bool = field(default=False, kw_only=True)
    """Whether the memory planner may choose q8_0 in place of f16."""
    rotates_kv: bool = field(default=True, kw_only=True)
    """Whether llama.cpp may rotate keys and values before it quantises them, which loses less precision."""
    request_share: float = field(default=1.0, kw_only=True)
    """The share of the planned KV cells that one request may use: all of them, except in a public swarm."""
    has_snapshots: bool = field(default=True, kw_only=True)
    """Whether the memory planner may count on llama.cpp to roll recurrent states back."""
    cpu_moe: bool = False
    """Whether the experts of a mixture stay in host memory when the layers run on a GPU."""
    swa_full: bool = False
    """Whether sliding-window layers keep every token, so that a cached prefix can be reused at any length."""
    expert_cache_bytes: int = field(default=0, kw_only=True)
    """The GPU memory that should cache the busiest of the experts in host memory; 0 for static placement."""
    expert_cache_cpu_share: float = field(default=0.0, kw_only=True)
    """The share of that cache's misses that the CPU computes. The others are uploaded."""
    budget: int | None = field(default=None, compare=False)
    """The device bytes for weights and KV cache beyond which nothing is allocated ahead of need."""
    reserved: int = field(default=0, compare=False, kw_only=True)
    """The bytes of the fastest device, and of `budget`, that belong to a second node."""
    cache_limit: int | None = field(default=None, compare=False, kw_only=True)
    """The bytes that the KV cache never exceeds, whatever looks free. A `layout` has limits of its own."""
    drafter_loan: Path | None = field(default=None, compare=False, kw_only=True)
    """The directory through which the KV cache reclaims a draft model's memory; None if that stays reserved."""
    pass_rows: int = PASS_ROWS
    """The most rows of one forward pass, for which the memory plan has compute buffers."""
    layout: MemoryLayout | None = None
    """Where the planner has put the parts of the span that is being loaded; None spreads all of it over the devices."""

    def __post_init__(self) -> None:
        if self.kv_cache_type not in KV_CACHE_BITS:
            raise UsageError(f"there is no KV cache type {self.kv_cache_type[:100]!r}", f"use {' or '.join(KV_CACHE_BITS)}")
        if not 0 <= self.expert_cache_cpu_share <= 1:
            raise UsageError(f"--expert-cache-cpu-share is {self.expert_cache_cpu_share:g}", "write a number from 0 to 1")

    @property
    def kv_setting(self) -> str:
        """The value of `--kv-cache-type` that these options stand for."""
        return AUTO_KV_TYPE if self.may_quantise_kv else self.kv_cache_type

    def with_kv_setting(self, setting: str) -> "MemoryOptions":
        is_automatic = setting == AUTO_KV_TYPE
        return replace(self, kv_cache_type="f16" if is_automatic else setting, may_quantise_kv=is_automatic)


DEFAULT_MEMORY_OPTIONS = MemoryOptions()
