"""The requests that a node plans its memory for, and the KV cells that they need."""

import math
from dataclasses import dataclass

from dsd_core.membership.record import REQUEST_SHARE
from dsd_core.planning.memory.layout import CACHE_STEP
from dsd_core.planning.memory.objective import AGENT_CONTEXT, TARGET_CONTEXT
from dsd_core.planning.memory.packing import INITIAL_CACHE_TOKENS


@dataclass(frozen=True, slots=True)
class Workload:
    """The requests that a node plans for."""

    context_length: int
    """The tokens of a session. The planner never goes below it."""
    sessions: int
    """How many such sessions the node should hold."""
    min_sessions: int
    max_context: int
    """The model's own limit."""
    drafter_bytes: int = 0
    """The memory to leave free on the fastest device for a draft model, if the span can spare it."""
    larger_drafter_bytes: int = 0
    """The memory for a larger draft model that a far pipeline would gain from. It gets only spare memory."""
    drafter_gives_way: bool = False
    """Whether the draft model can be unloaded while the KV cache needs its memory."""
    drafter_spares_context: bool = False
    """Whether a span rather goes without the draft model than with a shorter context."""
    drafter_may_spill: bool = True
    """Whether the draft model may have memory while weights spill to the host."""
    is_drafter_named: bool = False
    """Whether the user has asked for this draft model. It then keeps its gain beside a head."""
    has_head: bool = False
    """Whether the model has a draft head, on this stage or another. On a LAN, a draft model then gets only spare memory."""
    is_distant: bool = False
    """Whether the swarm has members in other homes. There a draft model keeps the pipeline full, which a head cannot."""
    spills_for_head: bool = False
    """Whether a whole model may spill for any context, since its head would otherwise cost more of that than it gains."""
    last_kv_type: str = ""
    """The type of KV cache that the planner chose when the span was last loaded, or ""."""
    request_share: float = REQUEST_SHARE
    """The share of the KV cells that one request may use."""
    has_snapshots: bool = True
    """Whether the node's llama.cpp can roll recurrent states back."""
    is_context_given: bool = False
    """Whether the user has chosen `context_length`. It is then the target, and a longer context is worth no decode speed."""

    @property
    def given_context(self) -> int:
        """The context that the user has chosen, or 0."""
        return self.context_length if self.is_context_given else 0

    @property
    def context_beside_drafter(self) -> int:
        """The context beyond which memory is spare for a draft model."""
        return self.given_context or (TARGET_CONTEXT if self.drafter_gives_way else AGENT_CONTEXT)

    @property
    def least_cells(self) -> int:
        """The cells of the sessions that the user insists on. A short context may have all of them."""
        tokens = self.context_length * self.min_sessions
        return tokens if tokens <= INITIAL_CACHE_TOKENS else max(_whole_steps(tokens), self.cells_for(self.context_length))

    def cells_for(self, context: float, margin: float = 1.0) -> int:
        """Return the cells in which one request may use `context` tokens, or as many as the model has, times `margin`."""
        return _whole_steps(margin * min(self.max_context, context) / self.request_share)

    def context_in(self, cells: int) -> int:
        """Return the tokens that one request may use of so many cells."""
        return min(self.max_context, max(min(cells, self.context_length), int(cells * self.request_share)))


def _whole_steps(cells: float) -> int:
    return math.ceil(cells / CACHE_STEP) * CACHE_STEP
