"""Says in plain words what relaxed acceptance has done for a completion."""

from dsd_client.processing.results import Stats
from dsd_core.speculation.acceptance.acceptance import CUSTOM_MODE

MIN_SHOWN_SECONDS = 0.05
"""A smaller saving would be rounded to 0.0 s."""


def relaxed_note(stats: Stats, *, exact_because: str, is_suspended: bool) -> str:
    """Return `Stats.relaxed_note`.

    `exact_because` says why the requested mode was not in effect, if it was not. Relaxing `is_suspended` while it has cost the
    session more round trips than it saved.
    """
    if stats.relaxed:
        seconds = stats.relaxed_seconds_saved
        saved = f"about {seconds:.1f} s" if seconds >= MIN_SHOWN_SECONDS else "under 0.1 s"
        return f"{stats.relaxed} token{'' if stats.relaxed == 1 else 's'} relaxed, {saved} saved"
    reason = exact_because if stats.acceptance_mode == "exact" else _why_none(stats, is_suspended=is_suspended)
    return reason and f"none relaxed: {reason}"


def _why_none(stats: Stats, *, is_suspended: bool) -> str:
    if not stats.verified:
        return "no drafts were sent"
    if not stats.rejections:
        return "every draft was right"
    if stats.acceptance_mode == CUSTOM_MODE:
        return "the rule accepted no wrong draft" if stats.wasted else "no wrong draft was sent, so the rule was not asked"
    if is_suspended:
        return "relaxing has cost this conversation more round trips than it saved"
    reason = "no wrong draft was a near miss in English prose"
    if stats.latency_factor < 1:
        reason += f", and short round trips cut the tolerance to {stats.latency_factor:.0%}"
    return reason
