"""The split of the fastest pipeline. It weighs speed, context length and the cost of getting there, in these steps:

    head     only splits whose last stage loads the draft head count, if its gain repays their time
    ideal    the split whose context best repays its time (context_choice.py)
    stay     the present spans are kept if they are nearly as good
    pay      otherwise each fetched layer, each reload and each lost prefix cache is priced, so that only moves that pay
             for themselves remain
    spare    a further machine is left out unless it clearly gains
    replica  in a public swarm, a machine that could be a replica does not become a stage for a slightly longer context
    agree    the claims and proposals of peers are adopted if they are nearly as good, since views differ a little

The result depends only on the members' records, so all nodes find the same.
"""

from collections.abc import Sequence, Set
from functools import lru_cache

from dsd_core.planning.memory.objective import CONTEXT_SLACK, HEAD_GAIN
from dsd_core.planning.partition.context_choice import ContextChoice, context_choice
from dsd_core.planning.partition.flow import Connections
from dsd_core.planning.partition.hops import transfer_noise
from dsd_core.planning.partition.members import ESTIMATE_ERROR, SpanHolder
from dsd_core.planning.partition.splits import TIE_SECONDS, Bounds, Prices, Split, SplitSearch

MIN_SPEEDUP = 1.08
"""Serving nodes move for speed only if the ratio between the two times per token is at least this."""
CLEAR_SPEEDUP = 1.25
"""The speed-up required of a split with a further machine. As a stage it can stop the model, but as a spare it protects it."""
REPLICA_CONTEXT_GAIN = 2.0
"""The factor by which a further stage must lengthen a public swarm's context to be worth a replica. Volunteers leave at any
time, and each stage without a replica then stops the model."""
MIN_BALANCE_GAIN, BALANCED_SLOWDOWN = 1.15, 1.02
"""The gain in throughput for which the fastest of several pipelines is cut anew, and the slowdown that this may cost."""
AGREEMENT_MARGIN, AGREEMENT_SLACK = 1.04, 1.1
"""The factors within which a peer's choice is adopted: for the time per token, and for the slowest stage."""

PAYBACK_SECONDS = 3600.0
"""A move must save, in this much decoding, the time of its downloads, its reloads and the prefills that it causes."""
MIN_DOWNLOAD_SHARE = 0.02
"""The least price of downloading a whole model, as a share of the time per token. It decides between nearly equal splits."""
RELOAD_SECONDS, LOAD_BYTES_PER_SECOND = 5.0, 500e6
"""A reload's drain and calibration, and the rate at which it reads weights from a SATA disk."""


class SplitChoice:
    """Chooses splits of one model. `refused` are the spans at which it cannot be cut.

    With `needs_head`, it considers only splits whose last stage loads the draft head.
    """

    def __init__(
        self, num_layers: int, refused: Set[range] = frozenset(), *, needs_head: bool = False, is_public: bool = False
    ) -> None:
        self._num_layers = num_layers
        self._is_public = is_public
        self._search = SplitSearch(num_layers, refused, needs_head=needs_head, counts_surcharges=True)

    def choose(self, members: Sequence[SpanHolder], *, balances: bool = False) -> Split | None:
        """Return the split to aim for, or None if there is none. With `balances`, throughput counts too."""
        with_head = SplitChoice(self._num_layers, self._search.refused, needs_head=True, is_public=self._is_public)
        choice = with_head if self._is_head_worth_it(members, with_head._search) else self
        return choice._choose(members, balances=balances)

    def _choose(self, members: Sequence[SpanHolder], *, balances: bool) -> Split | None:
        best = self._search.fastest(members)
        if best is None:
            return None
        contexts = context_choice(self._search, members)
        ideal = contexts.ideal(members, best)
        needed = Bounds(contexts.needed_context(members, ideal))

        limit = max(MIN_SPEEDUP * best.seconds, AGREEMENT_MARGIN * ideal.seconds)
        pinned = [each.pinned(each.span) for each in members]
        present = self._search.fastest(pinned, needed)
        if present and _best_case(present, best) <= max(limit, MIN_SPEEDUP * contexts.fair_seconds(members, present, best)):
            return self._balanced(members, present, contexts, limit / BALANCED_SLOWDOWN) if balances else present

        prices = [prices_of(each, best.seconds, self._num_layers) for each in members]
        split = self._search.fastest(members, needed, prices) or ideal
        if present and (spares := self._spares(members, present, split)):
            return self._choose([each for each in members if each.peer not in spares], balances=balances)
        split = self._with_best_cuts(members, split, contexts)
        if self._is_public and (shorter := self._leaving_a_replica(members, split, balances=balances)):
            return shorter
        context = max(needed.context, min(split.context, ideal.context) / CONTEXT_SLACK)
        bounds = Bounds(min(context, split.context), AGREEMENT_SLACK * split.slowest_stage_seconds)
        return self._agreed(members, split, limit, bounds, prices)

    def _is_head_worth_it(self, members: Sequence[SpanHolder], with_head: SplitSearch) -> bool:
        """Return whether to rule out the splits that load no draft head, as the search `with_head` does."""
        may_lack_head = any(each.profile and each.profile.headless_lengths for each in members)
        if not may_lack_head or (best := self._search.fastest(members)) is None:
            return False
        if (contest := context_choice(self._search, members).head_contest(members, best, with_head)) is None:
            return False
        # A serving split has the benefit of the doubt, or noise around the gain would move layers back and forth.
        pinned, gain = [each.pinned(each.span) for each in members], HEAD_GAIN
        if self._search.fastest(pinned, contest.bounds):
            gain *= MIN_SPEEDUP if with_head.fastest(pinned, contest.bounds) else 1 / MIN_SPEEDUP
        return contest.drafting <= gain * contest.plain

    def _spares(self, members: Sequence[SpanHolder], present: Split, split: Split) -> set[str]:
        """Return the machines that `split` adds to `present`, unless they clearly gain even if their estimates flatter them."""
        further = split.spans.keys() - present.spans.keys()
        seconds, slowest = split.seconds, max(each.speed.layer_seconds for each in members if each.peer in present.spans)
        for each in members:
            if each.peer in further and each.is_estimated:
                error = min(ESTIMATE_ERROR, max(1.0, slowest / each.speed.layer_seconds))
                seconds += (error - 1) * each.speed.seconds(split.spans[each.peer], self._num_layers, each.profile)
        return further if CLEAR_SPEEDUP * seconds > present.seconds else set()

    def _leaving_a_replica(self, members: Sequence[SpanHolder], split: Split, *, balances: bool) -> Split | None:
        """Return a split with fewer stages and nearly the context of `split`, if a machine that it frees can be a replica."""
        bounds = Bounds(split.context / REPLICA_CONTEXT_GAIN)
        present = self._search.fastest([each.pinned(each.span) for each in members], bounds)
        fastest = self._search.fastest(members, bounds)
        for shorter in (present, fastest):
            if shorter and len(shorter.spans) < len(split.spans) and shorter.seconds < CLEAR_SPEEDUP * split.seconds:
                chosen = self._choose([each for each in members if each.peer in shorter.spans], balances=balances)
                if chosen and any(_can_replicate(each, chosen) for each in members if each.peer in split.spans):
                    return chosen
        return None

    def _balanced(self, members: Sequence[SpanHolder], split: Split, contexts: ContextChoice, limit: float) -> Split:
        """Return cuts for the stages of `split` that carry more requests and a lone one as fast, or else `split`."""
        by_peer = {each.peer: each for each in members}
        stages = [by_peer[peer] for peer in split.spans]
        context, even = contexts.firm_context(split), split
        while found := self._search.fastest(stages, Bounds(context, even.slowest_stage_seconds / 1.01), in_order=True):
            if found.seconds > max(split.seconds + TIE_SECONDS, min(limit, BALANCED_SLOWDOWN * split.seconds)):
                break
            even = found
        slowest = max([even.slowest_stage_seconds, *(stage.send_seconds for stage in stages[:-1])])
        return even if MIN_BALANCE_GAIN * slowest <= split.slowest_stage_seconds else split

    def _with_best_cuts(self, members: Sequence[SpanHolder], split: Split, contexts: ContextChoice) -> Split:
        """Keep the order of the stages of `split`. If one is a newcomer, cut between them as if none had any layers."""
        by_peer = {each.peer: each for each in members}
        stages = [by_peer[peer] for peer in split.spans]
        connections = Connections(self._num_layers, (each.span for each in members))
        joins = connections.has_pipeline and any(stage.span not in connections for stage in stages)
        if not joins and all(stage.is_serving or stage.is_ready for stage in stages):
            return split
        best = self._search.fastest(stages, in_order=True) or split
        recut = contexts.ideal(stages, best, in_order=True)
        return recut if recut.context >= contexts.firm_context(split) else split

    def _agreed(
        self, members: Sequence[SpanHolder], split: Split, limit: float, bounds: Bounds, prices: Sequence[Prices]
    ) -> Split:
        """Return a split as good as `split` that leaves the serving nodes alone, and keeps claims and proposals, if any."""

        def acceptable(candidates: Sequence[SpanHolder]) -> Split | None:
            found = self._search.fastest(candidates, bounds, prices)
            return found if found and found.seconds <= limit else None

        candidates = [each.pinned(each.span) if each.is_serving else each for each in members]
        limit = max(limit, AGREEMENT_MARGIN * split.seconds)
        if any(each.is_serving and split.spans.get(each.peer, each.span) != each.span for each in members):
            if undisturbed := acceptable(candidates):
                split = undisturbed
            else:
                limit, candidates = AGREEMENT_MARGIN * split.seconds, list(members)
        # Proposals and claims are adopted in the order of the peer ids, so that conflicting ones converge.
        for index, each in enumerate(candidates):
            if each.reach and each.target and (each.next_span or not each.is_serving):
                trial = [*candidates[:index], each.pinned(each.target), *candidates[index + 1 :]]
                if adopted := (split if split.spans.get(each.peer) == each.target else acceptable(trial)):
                    candidates, split = trial, adopted
        return split


@lru_cache(maxsize=16)
def choose_split(
    members: tuple[SpanHolder, ...], num_layers: int, refused: frozenset[range], *, balances: bool, is_public: bool
) -> Split | None:
    """Return `SplitChoice.choose`. It takes up to a second for eight members, and most rounds change no record."""
    return SplitChoice(num_layers, refused, is_public=is_public).choose(members, balances=balances)


def prices_of(member: SpanHolder, token_seconds: float, num_layers: int) -> Prices:
    """Spread the time that `member` needs to fetch, to load and to refill its cache over PAYBACK_SECONDS of decoding."""
    if not member.span:
        return Prices()  # It will fetch some layers in any case, if only as a spare.
    least = MIN_DOWNLOAD_SHARE / num_layers
    fetch_seconds = member.layer_bytes / member.bytes_per_second
    reload_seconds = RELOAD_SECONDS + len(member.span) * member.layer_bytes / LOAD_BYTES_PER_SECOND + member.cache_seconds
    return Prices(*(token_seconds * max(least, seconds / PAYBACK_SECONDS) for seconds in (fetch_seconds, reload_seconds)))


def _can_replicate(member: SpanHolder, split: Split) -> bool:
    """Return whether `member` is no stage of `split`, and holds or fits the layers of one."""
    if member.peer in split.spans:
        return False
    return any(span == member.span or (member.reach and len(span) <= member.reach[span.start]) for span in split.spans.values())


def _best_case(present: Split, other: Split) -> float:
    """Return the time per token of `present` if its links only seem slower than those of `other`, as far as they may."""
    return present.seconds - transfer_noise(present.transfer_seconds, other.transfer_seconds)
