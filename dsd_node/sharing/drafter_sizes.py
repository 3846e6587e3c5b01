"""Follows which size of the automatic draft model suits the pipeline of this machine's user."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from dsd_core.membership.record import PeerRecord
from dsd_core.planning.drafter_choice import DraftModel, Round, choose_draft_model

SIZING_POLLS = 10
"""The polls in a row for which another size must be better. A joining or busy peer answers late for a few seconds."""


@dataclass(frozen=True, slots=True)
class Sizes:
    """The inputs of the choice among the automatic drafter's sizes."""

    family: Sequence[DraftModel]
    bytes_per_second: float | None
    """The speed of the GPU that drafts; None without one."""
    round_in: Callable[[Sequence[PeerRecord]], Round | None]
    """Predicts the round of this machine's user from the peer records; None without a pipeline."""


class SizeWatch:
    """Chooses within the `memory` bytes that the node has left for a draft model. The caller sets `held` once it has a size."""

    def __init__(self, sizes: Sizes, memory: int) -> None:
        self._sizes = sizes
        self._memory = memory
        self.smallest = sizes.family[0]
        self.held = self.smallest
        self._polls = 0
        """The polls in a row for which `held` was not the choice."""

    def observe(self, records: Sequence[PeerRecord]) -> DraftModel:
        """Take one poll's records, and return the size to use."""
        sizes = self._sizes
        if (round_ := sizes.round_in(records)) is None:  # A stage is away, and may be back with the same pipeline.
            return self.held
        chosen = choose_draft_model(sizes.family, round_, sizes.bytes_per_second, self._memory, self.held)
        self._polls = 0 if chosen == self.held else self._polls + 1
        if self._polls < SIZING_POLLS:
            return self.held
        self._polls = 0
        return chosen
