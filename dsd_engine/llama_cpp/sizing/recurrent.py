"""Decides how many sequences and snapshots the context of a span with recurrent layers gets.

llama.cpp allocates a state for every sequence of a context, used or not, and snapshots multiply those states. The layout names
both. Cached prefixes beyond its sequences are swapped out. Running sessions beyond them take memory from the snapshots or the
cells, which returns once they have ended.

A session reserves six states on a discrete GPU, and eight on a CPU or a Mac. A state of Qwen3.8 27B has 150 MiB across the
pipeline.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import product

from dsd_core.planning.memory.layout import MemoryLayout
from dsd_engine.llama_cpp.kv_cache.occupancy import CacheSize, Occupancy, round_cells
from dsd_engine.llama_cpp.native.devices import Device
from dsd_engine.llama_cpp.sizing.full_attention import INITIAL_SEQUENCES, MAX_RESIDENT_WITH_STATE, MAX_SEQUENCES, Sizing
from dsd_engine.weights.gguf.recurrent import MAX_CHECKPOINTS, MAX_SNAPSHOTS, SEQUENCES_PER_SESSION, STATES_PER_SESSION

BUFFERED_LAYER_STATES = 2
"""The compute buffer per sequence, in states of an average layer. Qwen3.5-27B took about this on a virtual GPU."""
SPARE_SEQUENCES = 3
"""The sequences for frames in flight and further conversations on a CPU, which can resize its KV cache quickly."""
MIN_SNAPSHOTS = 2
"""Fewer snapshots would only suit frames that are too short to pay."""


def is_in_host(gpus: Sequence[Device]) -> bool:
    """Return whether the KV cache of a span on `gpus` lies in the same memory as its checkpoints."""
    return not gpus or any(gpu.shares_host_memory for gpu in gpus)


class RecurrentSizing(Sizing):
    max_sessions = MAX_SEQUENCES // STATES_PER_SESSION
    max_resident = MAX_RESIDENT_WITH_STATE
    initial_sequences = SEQUENCES_PER_SESSION

    @property
    def session_sequences(self) -> int:
        """The sequences of a session without snapshots. Separate caches load only into a context with equally many, so theirs
        are as many as a stored prefix is likely to have had."""
        return SEQUENCES_PER_SESSION if self.file.family.shares_cells else STATES_PER_SESSION

    @property
    def planned_snapshots(self) -> int:
        return self.layout.snapshots if self.layout and self.can_roll_back else 0

    @property
    def most_snapshots(self) -> int:
        """The plan leaves out the snapshots of separate caches, which take what is spare, as a span without a layout does."""
        if self.layout and self.file.family.shares_cells:
            return self.planned_snapshots
        return MAX_SNAPSHOTS if self.can_roll_back else 0

    @property
    def allocates_ahead(self) -> bool:
        return self.is_serving or super().allocates_ahead

    def needs(self, occupancy: Occupancy) -> CacheSize:
        """With snapshots a session seldom needs a draft state, so all can share one."""
        cells, count = super().needs(occupancy).cells, len(occupancy.capacities)
        if not self.file.family.shares_cells:
            cells = round_cells(max(occupancy.capacities, default=0) + occupancy.truncated)
        return CacheSize(cells, count + 1 if self.size.snapshots else count * self.session_sequences)

    def needs_after_resize(self, occupancy: Occupancy) -> CacheSize:
        """Return a size without snapshots, which takes no more than the sessions have reserved."""
        sequences = max(1, len(occupancy.capacities)) * self.session_sequences
        if not self.file.family.shares_cells and self.needs(occupancy).sequences <= self.size.sequences:
            sequences = self.size.sequences
        return replace(super().needs_after_resize(occupancy), sequences=sequences)

    def due(self, occupancy: Occupancy) -> CacheSize:
        size, sequences = self.needs_after_resize(occupancy), len(occupancy.capacities) + 1
        snapshots = self.planned_snapshots or (self.size.snapshots if self.file.family.shares_cells else 0)
        is_within_plan = not (self.layout and self.planned_cells) or sequences <= self.layout.sequences
        return replace(size, sequences=sequences, snapshots=snapshots) if snapshots and is_within_plan else size

    def cache_bytes(self, size: CacheSize) -> int:
        """Checkpoints count only where they lie in the same memory as the KV cache."""
        unshared = size.sequences // self.session_sequences
        cells = size.cells if self.file.family.shares_cells else size.cells * max(1, unshared)
        sessions = size.sequences - 1 if size.snapshots else unshared  # the most that `needs` admits
        checkpoints = sessions * MAX_CHECKPOINTS if is_in_host(self.gpus) else 0
        return super().cache_bytes(replace(size, cells=cells)) + checkpoints * self.file.state_bytes

    def planned_bytes(self, layout: MemoryLayout) -> int:
        sequences = layout.sequences if layout.snapshots else layout.sessions * STATES_PER_SESSION
        return self.cache_bytes(CacheSize(layout.tokens, sequences, snapshots=layout.snapshots))

    def _buffer_bytes(self, size: CacheSize) -> int:
        """Each state beyond the plan widens a GPU's compute buffers. The plan has rows of logits for INITIAL_SEQUENCES."""
        if not self.gpus:
            return 0
        file = self.file
        states = self._unplanned_sequences(size) * (1 + size.snapshots)
        state_bytes = states * BUFFERED_LAYER_STATES * file.state_bytes // len(file.layers)
        logit_rows = max(0, size.sequences * (1 + size.snapshots) - INITIAL_SEQUENCES) if file.ends else 0
        return super()._buffer_bytes(size) + state_bytes + logit_rows * 4 * file.vocab_size

    def may_grow_for(self, occupancy: Occupancy) -> bool:
        """A cached prefix takes no snapshots. Nor does it add to separate caches, which then lose every state."""
        if self.planned_snapshots and not self.due(occupancy).snapshots:
            return False
        keeps_states = self.file.family.shares_cells or self.needs(occupancy).sequences <= self.size.sequences
        return keeps_states and super().may_grow_for(occupancy)

    def empty_size(self) -> CacheSize:
        return CacheSize(self.initial_cells, self.session_sequences)

    def ample(self, needed: CacheSize, due: CacheSize, copied_bytes: int) -> CacheSize:
        if needed.cells <= self.planned_cells:
            return super().ample(needed, due, copied_bytes)
        # Snapshots come before spare cells, and spare cells before spare sequences.
        with_snapshots = (each for each in self._roomier(needed) if each.snapshots)
        least = next((each for each in with_snapshots if self.is_affordable(each, copied_bytes, due)), needed)
        size = super().ample(least, due, copied_bytes)
        roomier = (replace(each, cells=size.cells) for each in self._roomier(needed) if each.snapshots >= size.snapshots)
        return next((each for each in roomier if self.is_affordable(each, copied_bytes)), size)

    def _is_planned(self, size: CacheSize) -> bool:
        return 0 < size.snapshots <= self.planned_snapshots

    def _roomier(self, needed: CacheSize) -> Iterator[CacheSize]:
        """Yield sizes with ever fewer snapshots, each with ever fewer sequences for drafts and further conversations."""
        count = needed.sequences // self.session_sequences
        spare = max(count // 4, self.is_serving * (self.max_resident if self.gpus else SPARE_SEQUENCES))
        snapshots = range(self.most_snapshots if self.is_serving else 0, MIN_SNAPSHOTS - 1, -1)
        if not self.file.family.shares_cells:
            counts = range(self.max_resident if self.planned_cells and self.is_empty else count, count - 1, -1)
            for conversations, each in product(counts, [*snapshots[:1], 0]):
                yield replace(needed, sequences=conversations * self.session_sequences, snapshots=each)
            return
        most = max(self.layout.sequences, count + 1 + count // 4) if self.layout else count + spare
        for each, sequences in product(snapshots, range(most, count, -1)):
            yield replace(needed, sequences=sequences, snapshots=each)
        for further in range(spare - self.is_serving, 0, -1):
            yield replace(needed, sequences=(count + further) * SEQUENCES_PER_SESSION)
