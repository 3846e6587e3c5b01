"""The workload for which a node sizes its span."""

from dataclasses import dataclass

from dsd_core.model.memory_options import DEFAULT_MEMORY_OPTIONS, MemoryOptions

SESSIONS = 4
SESSION_POSITIONS = 4096


@dataclass(frozen=True, slots=True)
class Sizing:
    """Layer placement leaves KV capacity for `sessions` sessions of `context_length` tokens. With more, fewer layers fit."""

    context_length: int = SESSION_POSITIONS
    sessions: int = SESSIONS
    options: MemoryOptions = DEFAULT_MEMORY_OPTIONS


DEFAULT_SIZING = Sizing()
