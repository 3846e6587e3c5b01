"""The workload for which a node sizes its span."""

from dataclasses import dataclass

from dsd_engine.model.memory_options import MemoryOptions

SESSIONS = 4
SESSION_POSITIONS = 4096
SECOND_CONTEXT_TOKENS = 8192
"""The context of a second model. Editors' autocomplete and Home Assistant ask for no more."""
DEFAULT_OPTIONS = MemoryOptions(may_quantise_kv=True)


@dataclass(frozen=True, slots=True)
class Sizing:
    """A node leaves KV capacity for `sessions` sessions of `least_context` tokens, as far as that costs it no layer."""

    context_length: int | None = None
    """The context that the owner has given as the target. Without one, the planner weighs context against speed."""
    sessions: int = SESSIONS
    options: MemoryOptions = DEFAULT_OPTIONS
    min_sessions: int = 1
    """The sessions that are kept even if that costs layers, or makes them spill to the host."""
    drafter: str | None = None
    """The draft model to leave memory for: a name, "auto" for the model's sibling or the general drafter, or None."""
    second_model: str | None = None
    """The model of `dsd up --also` to leave memory for, or None."""

    @property
    def least_context(self) -> int:
        return self.context_length or SESSION_POSITIONS


DEFAULT_SIZING = Sizing()
