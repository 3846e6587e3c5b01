"""Turns the drafts that a session has decided into the records of `Token.drafts`."""

from collections.abc import Sequence

from dsd_client.processing.results import DraftRecord
from dsd_core.speculation.acceptance.fates import DecidedDraft
from dsd_core.speculation.acceptance.protocols import ImportanceSignal
from dsd_core.speculation.events import CommittedToken


def draft_records(committed: Sequence[CommittedToken], first: int, signal: ImportanceSignal) -> list[tuple[DraftRecord, ...]]:
    """Return the records of each token, of which the first has the index `first` in the completion.

    `signal` gives the importance of the drafts that no rule has judged, so call this off the event loop.
    """
    return [
        tuple(_record(decided, position, signal) for decided in token.drafts) for position, token in enumerate(committed, first)
    ]


def _record(decided: DecidedDraft, position: int, signal: ImportanceSignal) -> DraftRecord:
    draft, importance = decided.draft, decided.importance
    if importance is None and draft.top:
        importance = signal(draft)
    confidence = draft.confidences[draft.token]
    return DraftRecord(position, draft.token, draft.choice, decided.rank, confidence, importance, draft.gap, decided.fate)
