"""Converts between stage protobuf messages and core types. All incoming data is validated here, once.

Lengths of repeated fields are checked before iteration, because a small message can expand into a large allocation.
"""

import math
import operator
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from dsd_core.errors import ErrorText, ProtocolError, UsageError
from dsd_core.speculation.frames import (
    MAX_END_TOKENS,
    MAX_GROUPS,
    MAX_HEAD_DEPTH,
    MAX_TOP_COUNT,
    MAX_TREE_TOKEN_ID,
    MAX_VERDICT_ROWS,
    Candidate,
    ComputeTime,
    Frame,
    FrameAhead,
    FrameRow,
    Lateness,
    Sharing,
    Verdict,
)
from dsd_core.speculation.ids import TokenId, TreeTokenId
from dsd_core.speculation.images import is_image_token
from dsd_core.speculation.prefix_hashes import BLOCK, HASH_BYTES, MAX_BOUNDARIES, PrefixHashes
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import MAX_GRAMMAR_CHARS, ChoiceRule, Grammar
from dsd_core.wire.ahead import grant_from_wire, grant_to_wire
from dsd_core.wire.v1 import stage_pb2

MAX_FRAME_ROWS = 512
"""Maximum rows per frame. Longer prompts use chunked prefill, and other sessions are scheduled between the chunks."""
JUDGED_TOP_COUNT = 8
"""The top tokens per verdict by which audits and adaptive acceptance judge it. Their thresholds were measured with it."""
MAX_BIASES = 1024
"""Maximum logit bias entries per session."""
MAX_SCORED_TOKENS = 1 << 18
"""Maximum length of a prompt whose log-probabilities are reported."""
SESSION_ID_BYTES = 16
"""Length of a session id in bytes. Peers refuse any other length."""
MAX_TAG_BYTES = 64
"""Maximum length of a caller tag in bytes, enough for any common HMAC."""

_WIRE_LATENESS = {
    Lateness.IMPOSSIBLE: stage_pb2.LATENESS_UNSPECIFIED,
    Lateness.POSSIBLE: stage_pb2.LATENESS_POSSIBLE,
    Lateness.USED: stage_pb2.LATENESS_USED,
}
_LATENESS = {number: lateness for lateness, number in _WIRE_LATENESS.items()}


def session_id_from_wire(session_id: bytes) -> bytes:
    if len(session_id) != SESSION_ID_BYTES:
        raise ProtocolError(f"a session id has {SESSION_ID_BYTES} bytes, not {len(session_id)}")
    return session_id


def caller_tag_from_wire(tag: bytes) -> bytes:
    if len(tag) > MAX_TAG_BYTES:
        raise ProtocolError(f"a caller's tag has at most {MAX_TAG_BYTES} bytes, not {len(tag)}")
    return tag


def prefix_to_wire(tokens: Sequence[TokenId], *, is_expected: bool, boundaries: Sequence[int] = ()) -> stage_pb2.Beginning:
    beginning = PrefixHashes.of(tokens, () if is_expected else boundaries)
    message = stage_pb2.Beginning(blocks=b"".join(beginning.blocks), rest=beginning.rest, is_expected=is_expected)
    for index, partial in beginning.partial_blocks:
        message.partial_blocks.add(index=index, tokens=partial)
    return message


def prefix_from_wire(message: stage_pb2.Beginning) -> PrefixHashes:
    """Decode prefix hashes. Raises ProtocolError for a truncated hash, or a remainder of a whole block or more."""
    partial_blocks = tuple((each.index, tuple(map(TokenId, each.tokens))) for each in message.partial_blocks[:MAX_BOUNDARIES])
    if len(message.blocks) % HASH_BYTES or any(len(rest) >= BLOCK for rest in (message.rest, *dict(partial_blocks).values())):
        raise ProtocolError(f"a prefix has {HASH_BYTES} bytes for each block of {BLOCK} tokens, and the rest is shorter")
    blocks = tuple(message.blocks[start : start + HASH_BYTES] for start in range(0, len(message.blocks), HASH_BYTES))
    return PrefixHashes(blocks, tuple(map(TokenId, message.rest)), partial_blocks)


def frame_to_wire(
    frame: Frame, time: ComputeTime, hidden: stage_pb2.Tensor | None = None, *, draining: bool = False
) -> stage_pb2.Frame:
    return stage_pb2.Frame(
        nodes=[node.id for node in frame.nodes],
        parents=[node.parent for node in frame.nodes],
        tokens=[node.token for node in frame.nodes],
        wants_verdict=[node.wants_verdict for node in frame.nodes],
        keep=frame.keep,
        head_depth=frame.head_depth,
        defers_drafts=frame.defers_drafts,
        skips_refuted=frame.skips_refuted,
        groups=frame.groups,
        wanted_rows=frame.wanted_rows,
        feeds_next=frame.feeds_next,
        following=_ahead_to_wire(frame.following) if frame.following else None,
        grant=grant_to_wire(frame.grant) if frame.grant else None,
        lateness=_WIRE_LATENESS[time.lateness],
        hidden=hidden,
        compute_micros=_micros(time.total),
        slowest_micros=_micros(time.slowest),
        other_sessions=time.other_sessions,
        pass_sessions=time.sharing.sessions,
        other_rows=time.sharing.other_rows,
        decoding_sessions=time.sharing.decoding,
        usual_rows=time.sharing.usual_rows,
        wants_chains=time.sharing.wants_chains,
        transfer_micros=_micros(time.transfer),
        slowest_transfer_micros=_micros(time.slowest_transfer),
        draining=draining,
    )


def frame_from_wire(message: stage_pb2.Frame, *, vocab_size: int, has_images: bool = False) -> Frame:
    """Decode a frame. Raises ProtocolError unless column lengths match, ids increase and tokens are in the vocabulary.

    The frames of a session that `has_images` may also hold image tokens.
    """
    rows = len(message.nodes)
    if rows > MAX_FRAME_ROWS:
        raise ProtocolError(f"a frame holds at most {MAX_FRAME_ROWS} rows, not {rows}")
    if not rows == len(message.parents) == len(message.tokens) == len(message.wants_verdict):
        raise ProtocolError("the columns of a frame differ in length")
    # Slices are lists, which are several times as fast to read as protobuf's containers.
    columns: list[Any] = [message.nodes[:], message.parents[:], message.tokens[:], message.wants_verdict[:]]
    ids, _, tokens, wants_verdict = columns
    if sum(wants_verdict) > MAX_VERDICT_ROWS:
        raise ProtocolError(f"at most {MAX_VERDICT_ROWS} rows of a frame may want a verdict, not {sum(wants_verdict)}")
    text = [token for token in tokens if not is_image_token(token)] if has_images else tokens
    if text and max(text) >= vocab_size:
        raise ProtocolError(f"token {max(text)} is not in the vocabulary of {vocab_size}")
    if not all(map(operator.lt, [0, *ids], ids)):
        raise ProtocolError("the ids of a frame's rows do not grow from above 0")
    return Frame(
        tuple(map(FrameRow, *columns)),
        TreeTokenId(message.keep),
        message.head_depth if message.HasField("head_depth") else None,
        min(message.groups, MAX_GROUPS),
        message.wanted_rows,
        message.defers_drafts,
        message.skips_refuted,
        message.feeds_next,
        _ahead_from_wire(message.following) if message.HasField("following") else None,
        grant_from_wire(message.grant) if message.HasField("grant") else None,
    )


def _ahead_to_wire(ahead: FrameAhead) -> stage_pb2.FrameAhead:
    end_tokens = ahead.end_tokens[:MAX_END_TOKENS]
    return stage_pb2.FrameAhead(
        parent=ahead.parent, first=ahead.first, rows=ahead.rows, head_depth=ahead.head_depth, end_tokens=end_tokens
    )


def _ahead_from_wire(message: stage_pb2.FrameAhead) -> FrameAhead:
    if not 1 <= message.rows <= 1 + MAX_HEAD_DEPTH or len(message.end_tokens) > MAX_END_TOKENS:
        raise ProtocolError(f"a frame that is sent ahead has 1 to {1 + MAX_HEAD_DEPTH} rows and {MAX_END_TOKENS} end tokens")
    if message.first + message.rows - 1 > MAX_TREE_TOKEN_ID:
        raise ProtocolError(f"a frame that is sent ahead has ids up to {MAX_TREE_TOKEN_ID}")
    return FrameAhead(
        TreeTokenId(message.parent),
        TreeTokenId(message.first),
        message.rows,
        message.head_depth if message.HasField("head_depth") else None,
        tuple(map(TokenId, message.end_tokens[:])),
    )


def time_from_wire(message: stage_pb2.Frame | stage_pb2.StreamVerdictsResponse) -> ComputeTime:
    """Decode a message's compute times. Raises ProtocolError if the slowest stage exceeds the total."""
    if message.slowest_micros > message.compute_micros:
        raise ProtocolError(f"one stage claims {message.slowest_micros} of {message.compute_micros} microseconds in all")
    transfer = message.transfer_micros / 1e6, min(message.slowest_transfer_micros, message.transfer_micros) / 1e6
    sharing = Sharing(
        message.pass_sessions, message.other_rows, message.decoding_sessions, message.usual_rows, message.wants_chains
    )
    seconds = message.compute_micros / 1e6, message.slowest_micros / 1e6
    lateness = _LATENESS.get(message.lateness, Lateness.IMPOSSIBLE)
    return ComputeTime(*seconds, message.other_sessions, *transfer, sharing, lateness)


def verdicts_to_wire(
    verdicts: Sequence[Verdict], time: ComputeTime, *, draining: bool = False
) -> stage_pb2.StreamVerdictsResponse:
    return stage_pb2.StreamVerdictsResponse(
        nodes=[verdict.node for verdict in verdicts],
        choices=[verdict.choice for verdict in verdicts],
        margins=[verdict.margin for verdict in verdicts],
        statistics=[_statistics_to_wire(verdict, verdict.entropy) for verdict in verdicts if verdict.entropy is not None],
        scored_log_probs=[verdict.scored_log_prob for verdict in verdicts if verdict.scored_log_prob is not None],
        lateness=_WIRE_LATENESS[time.lateness],
        compute_micros=_micros(time.total),
        slowest_micros=_micros(time.slowest),
        other_sessions=time.other_sessions,
        pass_sessions=time.sharing.sessions,
        other_rows=time.sharing.other_rows,
        decoding_sessions=time.sharing.decoding,
        usual_rows=time.sharing.usual_rows,
        wants_chains=time.sharing.wants_chains,
        transfer_micros=_micros(time.transfer),
        slowest_transfer_micros=_micros(time.slowest_transfer),
        draining=draining,
    )


def verdicts_from_wire(message: stage_pb2.StreamVerdictsResponse, *, vocab_size: int) -> tuple[Verdict, ...]:
    """Decode verdicts. Raises ProtocolError for mismatched columns, out-of-vocabulary tokens or invalid statistics."""
    rows = len(message.nodes)
    if rows > MAX_FRAME_ROWS or not rows == len(message.choices) == len(message.margins):
        raise ProtocolError("the columns of a verdict differ in length")
    if len(message.statistics) not in (0, rows):
        raise ProtocolError("a verdict must have statistics for all of its rows or for none")
    if rows and max(message.choices) >= vocab_size:
        raise ProtocolError(f"choice {max(message.choices)} is not in the vocabulary of {vocab_size}")
    statistics: Sequence[stage_pb2.Statistics | None] = message.statistics or [None] * rows
    rows_in_turn = zip(message.nodes, message.choices, message.margins, statistics, strict=True)
    verdicts = tuple(_verdict(*row, vocab_size) for row in rows_in_turn)
    return _scored(verdicts, message.scored_log_probs) if message.scored_log_probs else verdicts


def refuted_from_wire(message: stage_pb2.StreamVerdictsResponse) -> tuple[TreeTokenId, ...]:
    """Decode the rows that got no verdict. Raises ProtocolError if they are too many, or if no verdict refutes them."""
    if len(message.refuted) > MAX_VERDICT_ROWS or (message.refuted and not message.nodes):
        raise ProtocolError(f"refuted rows come with verdicts, and are at most {MAX_VERDICT_ROWS}")
    return tuple(map(TreeTokenId, message.refuted[:]))


def _scored(verdicts: Sequence[Verdict], log_probs: Sequence[float]) -> tuple[Verdict, ...]:
    if len(log_probs) != len(verdicts) or not all(-math.inf < log_prob <= 0 for log_prob in log_probs):
        raise ProtocolError("a prompt's log-probabilities are not one finite number of at most 0 for each verdict")
    return tuple(replace(verdict, scored_log_prob=log_prob) for verdict, log_prob in zip(verdicts, log_probs, strict=True))


def _verdict(node: int, choice: int, margin: float, statistics: stage_pb2.Statistics | None, vocab_size: int) -> Verdict:
    if not margin >= 0:
        raise ProtocolError(f"a verdict claims a margin of {margin}", "it must be at least 0")
    if statistics is None:
        return Verdict(TreeTokenId(node), TokenId(choice), margin)
    top = _candidates(statistics, vocab_size)
    if not top or top[0].token != choice:
        raise ProtocolError("a verdict's best candidate is not its choice")
    if not 0 <= statistics.entropy < math.inf:
        raise ProtocolError(f"a verdict claims an entropy of {statistics.entropy}")
    return Verdict(TreeTokenId(node), TokenId(choice), margin, top, statistics.entropy)


def _candidates(statistics: stage_pb2.Statistics, vocab_size: int) -> tuple[Candidate, ...]:
    rows = len(statistics.tokens)
    if rows > MAX_TOP_COUNT or not rows == len(statistics.log_probs) == len(statistics.scores):
        raise ProtocolError("the columns of a verdict's statistics differ in length")
    if rows and (max(statistics.tokens) >= vocab_size or len(set(statistics.tokens)) < rows):
        raise ProtocolError(f"a verdict's best candidates are not distinct tokens of the vocabulary of {vocab_size}")
    scores, log_probs = list(statistics.scores), list(statistics.log_probs)
    if not all(map(math.isfinite, scores)) or scores != sorted(scores, reverse=True):
        raise ProtocolError("a verdict's scores are not finite numbers, best first")
    if not all(-math.inf < log_prob <= 1e-3 for log_prob in log_probs):
        raise ProtocolError("a verdict's log-probabilities are not at most 0")
    columns = zip(statistics.tokens, log_probs, scores, strict=True)
    return tuple(Candidate(TokenId(token), log_prob, score) for token, log_prob, score in columns)


def _statistics_to_wire(verdict: Verdict, entropy: float) -> stage_pb2.Statistics:
    return stage_pb2.Statistics(
        tokens=[candidate.token for candidate in verdict.top],
        log_probs=[candidate.log_prob for candidate in verdict.top],
        scores=[candidate.score for candidate in verdict.top],
        entropy=entropy,
    )


def rule_to_wire(rule: ChoiceRule) -> stage_pb2.Sampling:
    params = rule.params
    grammar = None
    if asked := rule.grammar:
        grammar = stage_pb2.Grammar(text=asked.text, end_tokens=asked.end_tokens)
    return stage_pb2.Sampling(
        temperature=params.temperature,
        top_p=params.top_p,
        top_k=params.top_k,
        repetition_penalty=params.repetition_penalty,
        seed=params.seed or 0,
        choice_index=rule.choice_index,
        top_count=rule.top_count,
        answer_at=rule.answer_at,
        frequency_penalty=params.frequency_penalty,
        presence_penalty=params.presence_penalty,
        min_p=params.min_p,
        penalty_window=params.penalty_window,
        biased_tokens=[token for token, _ in params.logit_bias],
        biases=[bias for _, bias in params.logit_bias],
        grammar=grammar,
        scored_tokens=rule.scored_tokens,
    )


def rule_from_wire(message: stage_pb2.Sampling) -> ChoiceRule:
    if message.top_count > MAX_TOP_COUNT:
        raise ProtocolError(f"at most {MAX_TOP_COUNT} of the best tokens are reported, not {message.top_count}")
    if len(message.biased_tokens) > MAX_BIASES or len(message.biased_tokens) != len(message.biases):
        raise ProtocolError(f"a rule has a bias for each of at most {MAX_BIASES} tokens")
    if len(message.scored_tokens) > MAX_SCORED_TOKENS:
        raise ProtocolError(f"at most {MAX_SCORED_TOKENS} tokens are scored, not {len(message.scored_tokens)}")
    try:
        params = SamplingParams(
            temperature=message.temperature,
            top_p=message.top_p,
            top_k=message.top_k,
            repetition_penalty=message.repetition_penalty,
            seed=message.seed,
            frequency_penalty=message.frequency_penalty,
            presence_penalty=message.presence_penalty,
            min_p=message.min_p,
            penalty_window=message.penalty_window,
            logit_bias=tuple(zip(message.biased_tokens, message.biases, strict=True)),
        )
    except UsageError as error:
        raise ProtocolError(ErrorText.of(error)) from None
    grammar = _grammar(message.grammar) if message.HasField("grammar") else None
    scored_tokens = tuple(map(TokenId, message.scored_tokens))
    return ChoiceRule(params, message.choice_index, message.top_count, message.answer_at, grammar, scored_tokens)


def _grammar(message: stage_pb2.Grammar) -> Grammar:
    """Decode a grammar, checking only its size. llguidance validates the content later."""
    if len(message.text) > MAX_GRAMMAR_CHARS:
        raise ProtocolError(f"a grammar has at most {MAX_GRAMMAR_CHARS} characters, not {len(message.text)}")
    if not 0 < len(message.end_tokens) <= MAX_END_TOKENS:
        raise ProtocolError(f"a grammar names 1 to {MAX_END_TOKENS} end tokens, not {len(message.end_tokens)}")
    return Grammar(message.text, tuple(map(TokenId, message.end_tokens)))


def _micros(seconds: float) -> int:
    return min(int(seconds * 1e6), 2**32 - 1)
