"""What the session of a conversation is put together from: its rule, its room, what is known of its chain, and its policy."""

import secrets
from collections.abc import Sequence
from dataclasses import replace

from dsd_client.conversation_options import ConversationOptions
from dsd_client.drafting import DrafterSource, SessionDrafter
from dsd_client.experiences import Chain
from dsd_client.peers.stage import Stage, are_near, names_of
from dsd_client.recalling import RecallDrafter, RecallSource
from dsd_client.relaxation import Asked
from dsd_client.target_model import TargetModel
from dsd_core.decoding.choice.acceptance import Acceptance
from dsd_core.decoding.choice.target import ChoiceRule, Grammar
from dsd_core.decoding.drafting.guide import Guide
from dsd_core.decoding.lookahead.best_tree import TreeAtATime
from dsd_core.decoding.lookahead.contention import Contention
from dsd_core.decoding.lookahead.estimates import Estimates
from dsd_core.decoding.lookahead.guard import Guard
from dsd_core.decoding.lookahead.in_flight import InFlight
from dsd_core.decoding.lookahead.one_at_a_time import OneAtATime
from dsd_core.decoding.lookahead.policy import Blocking, FixedLength, Lookahead, Plain
from dsd_core.decoding.lookahead.streaming import Experience, Streaming
from dsd_core.decoding.session import Session, SessionConfig
from dsd_core.errors import UsageError
from dsd_core.wire.codec import MAX_FRAME_NODES, USUAL_TOP_COUNT

FRAME_BYTES = 1 << 20
"""The most bytes of hidden states that a frame of the prompt fills."""
LEAST_PROMPT_NODES, PIPELINED_PROMPT_NODES = 16, 128
"""The fewest tokens of a frame of the prompt, and the most where there are several stages. The first ones read on while the
last ones compute, which takes short frames: of 350 tokens through four stages the first answer came after 146 ms as one frame,
118 to 126 in frames of 128, and 140 in frames of 64."""
BRANCH_SLACK = 256
"""Positions that a session reserves for branches, beside those of its text."""
AUTO_LANES = 1
"""Lanes of `--lanes auto`. Streaming fills one so well that a second makes it 8 % faster at best, often nothing, and at times
slower, for twice as much that others compute in vain (`python -m benchmarks simulated --lanes 2`)."""
NEAR_TIE_NATS = {"float32": 1e-4, "bfloat16": 5e-2, "float16": 1e-2, "quantised": 0.5}
"""The lead of a choice, in nats, below which it is a near tie: by the stages' dtype, or how their products are rounded where
that does not say it. Of 220 choices of SmolLM2 (Q4_1) that fell otherwise by other kernels 215 had been preferred by less
(`python -m benchmarks margins`)."""


def choice_rule(
    given: ConversationOptions,
    target: TargetModel,
    asked: Asked,
    drafts: DrafterSource | None,
    grammar: Grammar | None,
    answer_at: int | None,
) -> ChoiceRule:
    """How tokens are chosen, with the place where the answer begins, if that matters. Raises UsageError where it is missing."""
    sampling = given["sampling"] or target.sampling
    seed = secrets.randbits(64) if sampling.seed is None else sampling.seed
    learns = drafts.top_count if isinstance(drafts, RecallSource) else 0
    top_count = max(given["logprobs"], USUAL_TOP_COUNT if asked.is_lossy else learns)
    rule = ChoiceRule(replace(sampling, seed=seed), given["choice_index"], top_count, grammar=grammar)
    if not rule.knows_the_answer:
        return rule
    if answer_at is None:
        raise UsageError("a schema, and penalties that count the answer, need answer_at: how many tokens the prompt has")
    return replace(rule, answer_at=answer_at)


def branch_slack(given: ConversationOptions, drafts: DrafterSource | None) -> int:
    """A frame never reaches further than the answer may, so a single line of drafts takes nothing on top. The late rule keeps
    the target's choice beside what it may forgive: that is a branch. What is remembered always makes a tree."""
    is_tree = isinstance(drafts, RecallSource) and drafts.is_alone
    branches = given["speculation"] == "streaming" and (given["candidates"] > 1 or given["acceptance"] == "late")
    return BRANCH_SLACK if drafts is not None and (branches or is_tree) else 0


def experience_of(given: ConversationOptions, stages: Sequence[Stage], guide: Guide | None) -> Chain:
    """What conversations that learn from each other have in common, besides their caller."""
    return (*names_of(stages), given["speculation"], given["candidates"], guide is not None)


def first_experience(given: ConversationOptions, stages: Sequence[Stage], drafter: SessionDrafter | None) -> Experience:
    """Return a cold client's experience. Nearby stages without cost curves start with one frame at a time: they may share
    cores, and there is little latency to hide."""
    is_unknown = are_near(stages) and all(stage.costs is None for stage in stages)
    guard = Guard.in_doubt() if is_unknown and _lanes(given) == 1 else Guard()
    drafting = Contention() if drafter is not None and drafter.is_local else None
    return Experience(Estimates(drafting=drafting), guard)


def new_session(
    given: ConversationOptions,
    target: TargetModel,
    stages: Sequence[Stage],
    drafter: SessionDrafter | None,
    learnt: Experience,
    *,
    positions: int,
    capacity: int,
    round_seconds: float,
    acceptance: Acceptance,
    guide: Guide | None,
) -> Session:
    """A session of `positions` tokens at most, on stages that have promised memory for `capacity`."""
    recalls = drafter if isinstance(drafter, RecallDrafter) else None
    asks_drafter = recalls is None or recalls.is_asked
    config = SessionConfig(
        capacity=capacity,
        draft_slack=capacity - min(positions, target.shape.max_positions),
        chunk=prompt_nodes(target.shape.hidden_size, len(stages)),
        round_seconds=round_seconds,
        lanes=_lanes(given),
        standby=given["standby"],
        near_tie_nats=NEAR_TIE_NATS[target.arithmetic or stages[0].dtype.value],
        asks_drafter=asks_drafter,
    )
    policy = Plain() if drafter is None else _policy(given, learnt, asks_drafter)
    return Session(policy, config, acceptance, recalls.recall if recalls else None, guide)


def _lanes(given: ConversationOptions) -> int:
    return given["lanes"] or AUTO_LANES


def _policy(given: ConversationOptions, learnt: Experience, asks_drafter: bool) -> Lookahead:
    """Of a session that drafts, by what is known of its chain."""
    lookahead = given["lookahead"]
    if given["speculation"] == "streaming":
        return Streaming(given["candidates"], lookahead, learnt)
    if lookahead is None:
        return OneAtATime(InFlight(learnt.estimates))
    return Blocking(FixedLength(lookahead)) if asks_drafter else TreeAtATime(lookahead)


def prompt_nodes(hidden_size: int, stages: int) -> int:
    """Nodes of a prompt's frame: at most what fills a message of one MiB with hidden states of four bytes a number."""
    most = MAX_FRAME_NODES if stages == 1 else PIPELINED_PROMPT_NODES
    return max(LEAST_PROMPT_NODES, min(most, FRAME_BYTES // (4 * hidden_size)))
