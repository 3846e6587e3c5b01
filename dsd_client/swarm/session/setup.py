"""Build a conversation's session: its sampling rule, KV capacity, warm-start state and speculation policy."""

import secrets
from collections.abc import Sequence
from dataclasses import replace

from dsd_client.processing.target_model import TargetModel
from dsd_client.swarm.conversation_options import ConversationOptions
from dsd_client.swarm.drafters.draft_cache import DraftCacheDrafter, DraftCacheSource
from dsd_client.swarm.peers.stage import Decoding, Stage, are_near, coarsest_dtype, names_of
from dsd_client.swarm.plugins.drafter import PluginSource
from dsd_client.swarm.session.relaxation import AcceptanceOptions
from dsd_core.errors import UsageError
from dsd_core.speculation.acceptance.acceptance import Acceptance
from dsd_core.speculation.drafting.guide import Guide
from dsd_core.speculation.sampling.target import ChoiceRule, Grammar
from dsd_core.speculation.schedules.blocking import BlockingPolicy
from dsd_core.speculation.schedules.estimates import DRAFT_SHARE, Estimates
from dsd_core.speculation.schedules.guard import SlowdownGuard
from dsd_core.speculation.schedules.policy import Lookahead, Plain
from dsd_core.speculation.schedules.schedule import Schedule
from dsd_core.speculation.schedules.streaming import Streaming, WarmState
from dsd_core.speculation.schedules.warm_start import PipelineKey
from dsd_core.speculation.schedules.with_head import WithHead
from dsd_core.speculation.session import Session, SessionConfig
from dsd_core.wire.codec import JUDGED_TOP_COUNT, MAX_FRAME_ROWS
from dsd_engine.drafters.local import DrafterSource, DraftModelSource, SessionDrafter

FRAME_BYTES = 1 << 20
"""The maximum size of the hidden states of a prompt's frame, in bytes. It bounds a message on a LAN."""
MIN_PREFILL_CHUNK, PIPELINED_PREFILL_CHUNK = 16, 128
"""The fewest rows of a prompt's frame, and the most on a pipeline of several stages, which then work concurrently."""
BRANCH_SLACK = 256
"""The KV tokens that a session reserves for draft branches, in addition to its context."""
AUTO_LANES = 1
"""The number of lanes for `--lanes auto`.

With streaming, a second lane is at best 8 % faster, often no faster and sometimes slower, and doubles the wasted computation.
That was measured in virtual time, on a grid of simulated pipelines.
"""
NEAR_TIE_NATS = {"float32": 1e-4, "bfloat16": 5e-2, "float16": 1e-2, "quantised": 0.5, "quantised mixture": 0.5}
"""The margin in nats below which a token choice is a near tie, by the stages' dtype or quantised arithmetic.

Of 220 choices of SmolLM2 (Q4_1) that changed with different kernels, 215 had a smaller margin (`python -m benchmarks margins`).
"""


def choice_rule(
    given: ConversationOptions,
    target: TargetModel,
    asked: AcceptanceOptions,
    drafts: DrafterSource | None,
    grammar: Grammar | None,
    answer_at: int | None,
) -> ChoiceRule:
    """Build the sampling rule. Raise UsageError if it needs the prompt length `answer_at` and that is None."""
    sampling = target.sampling_for(given["sampling"])
    seed = secrets.randbits(64) if sampling.seed is None else sampling.seed
    learns = drafts.top_count if isinstance(drafts, DraftCacheSource) else 0
    top_count = max(_needed_top_count(given, asked), learns)
    rule = ChoiceRule(replace(sampling, seed=seed), given["choice_index"], top_count, grammar=grammar)
    if not rule.needs_prompt_length:
        return rule
    if answer_at is None:
        raise UsageError("schemas, grammars, and frequency and presence penalties need answer_at, the prompt's length")
    return replace(rule, answer_at=answer_at)


def rule_beside_head(rule: ChoiceRule, given: ConversationOptions, asked: AcceptanceOptions) -> ChoiceRule:
    """Return `rule` without the top tokens for the draft cache. They cost host time for each row, and a head drafts better."""
    return replace(rule, top_count=_needed_top_count(given, asked))


def _needed_top_count(given: ConversationOptions, asked: AcceptanceOptions) -> int:
    return max(given["logprobs"], JUDGED_TOP_COUNT if asked.is_lossy or given["record_drafts"] else 0)


def may_use_head(given: ConversationOptions, drafts: DrafterSource | None) -> bool:
    """Return whether to ask for a head's drafts. A fixed draft length compares no sources, so there a drafter comes first.

    So does a plug-in, whose author would otherwise measure the head under their drafter's name.
    """
    if given["speculation"] == "off" or given["head_drafts"] == "off" or isinstance(drafts, PluginSource):
        return False
    if drafts is None:
        return given["head_drafts"] == "only"
    return fixed_length(given) is None or (isinstance(drafts, DraftCacheSource) and drafts.is_alone)


def may_decode_ahead(given: ConversationOptions, drafts: DrafterSource | None) -> bool:
    """Return whether a node may decode ahead. It may not if the caller has asked to see, or to time, the client's drafts."""
    return given["schedule"] == "auto" and not given["record_drafts"] and not isinstance(drafts, PluginSource)


def branch_slack(given: ConversationOptions, drafts: DrafterSource | None) -> int:
    """Return the extra KV tokens to reserve for draft branches.

    Linear drafts need none, because a frame never extends past the token limit. Branches come from several candidates, from the
    draft cache, and from "late" acceptance, which keeps the target's choice next to a pending draft.
    """
    if drafts is None:
        return BRANCH_SLACK if may_use_head(given, drafts) else 0
    is_tree = isinstance(drafts, DraftCacheSource) and drafts.is_alone
    is_late = AcceptanceOptions.of(given).mode.startswith("late")
    branches = given["speculation"] == "streaming" and (given["candidates"] > 1 or is_late)
    return BRANCH_SLACK if branches or is_tree else 0


def warm_start_key(given: ConversationOptions, stages: Sequence[Stage], guide: Guide | None) -> PipelineKey:
    """Return the key under which a caller's conversations share warm-start state.

    With several lanes, the estimates mix the times of several pipelines.
    """
    policy = given["speculation"], given["schedule"], given["candidates"], given["head_drafts"]
    return (*names_of(stages), *(stage.span for stage in stages), *policy, _lanes(given), guide is not None)


def decoding_of(given: ConversationOptions, drafts: DrafterSource | None) -> Decoding:
    """Describe a request for routing."""
    model = drafts.beside if isinstance(drafts, DraftCacheSource) else drafts
    allows_ahead = may_decode_ahead(given, drafts) and _lanes(given) == 1 and not AcceptanceOptions.of(given).is_lossy
    return Decoding(allows_ahead, has_draft_model=isinstance(model, DraftModelSource))


def draft_share(drafts: DrafterSource | None, target: TargetModel) -> float:
    """Return the draft model's size relative to the target's, or the assumed one if this process has loaded none."""
    model = drafts.beside if isinstance(drafts, DraftCacheSource) else drafts
    return model.shape.size_relative_to(target.shape) if isinstance(model, DraftModelSource) else DRAFT_SHARE


def new_session(
    given: ConversationOptions,
    target: TargetModel,
    stages: Sequence[Stage],
    drafter: SessionDrafter | None,
    learnt: WarmState,
    *,
    positions: int,
    capacity: int,
    round_seconds: float,
    acceptance: Acceptance,
    guide: Guide | None,
    uses_head: bool = False,
    allows_runs: bool = False,
) -> Session:
    """Create a session with a context length of `positions` tokens, on stages that have reserved `capacity` KV tokens."""
    draft_cache = drafter if isinstance(drafter, DraftCacheDrafter) else None
    asks_drafter = drafter is not None and (draft_cache is None or draft_cache.is_asked)
    config = SessionConfig(
        capacity=capacity,
        draft_slack=capacity - min(positions, target.shape.max_positions),
        chunk=prefill_chunk_size(target.shape.hidden_size, len(stages)),
        round_seconds=round_seconds,
        lanes=_lanes(given),
        standby=given["standby"],
        near_tie_nats=NEAR_TIE_NATS[target.arithmetic or coarsest_dtype(stages).value],
        asks_drafter=asks_drafter,
        records_drafts=given["record_drafts"],
        may_decode_ahead=allows_runs,
    )
    policy = new_policy(given, learnt, has_drafts=drafter is not None, uses_head=uses_head)
    return Session(policy, config, acceptance, draft_cache.view if draft_cache else None, guide)


def _lanes(given: ConversationOptions) -> int:
    return given["lanes"] or AUTO_LANES


def prefill_chunk_size(hidden_size: int, stages: int) -> int:
    """Return the rows of a prompt's frames. They do not limit passes, since stages merge frames as they see fit."""
    most = MAX_FRAME_ROWS if stages == 1 else PIPELINED_PREFILL_CHUNK
    return max(MIN_PREFILL_CHUNK, min(most, FRAME_BYTES // (4 * hidden_size)))


def fixed_length(given: ConversationOptions) -> int | None:
    """Return the draft length of `blocking`, if the caller has fixed it."""
    return given["lookahead"] if given["speculation"] == "blocking" else None


def cold_state(given: ConversationOptions, stages: Sequence[Stage], draft_share: float) -> WarmState:
    """Return a cold client's state. Nearby stages without cost curves start with one frame at a time: they may share cores,
    and there is little latency to hide."""
    in_doubt = are_near(stages) and all(stage.costs is None for stage in stages) and (given["lanes"] or 1) == 1
    return WarmState(Estimates(draft_share), SlowdownGuard(engaged=in_doubt, engagements=int(in_doubt)))


def new_policy(given: ConversationOptions, state: WarmState, *, has_drafts: bool, uses_head: bool) -> Lookahead:
    """Return a session's policy. `has_drafts` says whether it has a drafter or a draft cache."""
    if not has_drafts and not uses_head:
        return Plain()
    policy: Lookahead
    if given["speculation"] == "streaming":
        forced = None if given["schedule"] == "auto" else Schedule(given["schedule"])
        policy = Streaming(given["candidates"], given["lookahead"], state, forced)
    else:
        policy = BlockingPolicy(given["lookahead"], state.estimates)
    return WithHead(policy, state, given["candidates"], fixed_length(given)) if uses_head else policy
