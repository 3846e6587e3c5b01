"""Converts between the protobuf messages of draft heads and core types. All incoming data is validated here, once."""

from collections.abc import Sequence
from itertools import islice, pairwise

from dsd_core.activations.formats import Activations
from dsd_core.errors import ProtocolError
from dsd_core.speculation.frames import MAX_HEAD_CANDIDATES, MAX_HEAD_DEPTH, HeadDrafts, HeadInfo
from dsd_core.speculation.ids import TokenId, TreeTokenId
from dsd_core.wire.hidden import DType
from dsd_core.wire.v1 import stage_pb2

MAX_TAPS = 8
"""Maximum tapped layers per session. EAGLE-3 reads three, and DFlash usually five."""
TAP_DTYPE = DType.BFLOAT16
"""The type of tapped hidden states. Heads are trained in it, and rounding can affect only drafts."""
BLOCK_KINDS = ("dflash", "dspark")
"""The heads that draft all steps in one pass."""
HEAD_KINDS = ("mtp", "eagle3", *BLOCK_KINDS)


def head_info_to_wire(head: HeadInfo) -> stage_pb2.DraftHead:
    return stage_pb2.DraftHead(kind=head.kind, taps=head.taps)


def head_info_from_wire(message: stage_pb2.DescribeResponse) -> HeadInfo | None:
    """Decode a stage's draft head, or return None if it has none of a known kind. Raises ProtocolError for invalid taps."""
    if message.head.kind not in HEAD_KINDS:
        return None
    return HeadInfo(message.head.kind, tap_layers_from_wire(message.head.taps, num_layers=message.num_layers))


def tap_layers_from_wire(layers: Sequence[int], *, num_layers: int) -> tuple[int, ...]:
    """Decode the layers whose inputs are tapped. Raises ProtocolError unless they are a few increasing inner layers."""
    if len(layers) > MAX_TAPS or not all(layer < next_ for layer, next_ in pairwise((0, *layers, num_layers))):
        raise ProtocolError(f"a draft head taps at most {MAX_TAPS} layers from 1 to {num_layers - 1}, in increasing order")
    return tuple(layers)


def tap_format(activations: Activations) -> Activations:
    """Return the format of taps on a hop. Unless that has a rotated code, they are sent in TAP_DTYPE."""
    return activations if activations.rotated_bits else Activations.FP32


def tap_bytes(taps: Sequence[int], *, end_layer: int, hidden_size: int, activations: Activations = Activations.FP32) -> int:
    """Return the bytes that taps add to each row that leaves a stage. The input of `end_layer` is sent anyway."""
    return tap_format(activations).row_bytes(sum(layer < end_layer for layer in taps) * hidden_size, TAP_DTYPE)


def head_drafts_to_wire(drafts: HeadDrafts) -> stage_pb2.HeadDrafts:
    return stage_pb2.HeadDrafts(
        node=drafts.node,
        widths=map(len, drafts.steps),
        tokens=[token for step in drafts.steps for token, _ in step],
        confidences=[confidence for step in drafts.steps for _, confidence in step],
        micros=min(int(drafts.seconds * 1e6), 2**32 - 1),
        is_batched=drafts.is_batched,
        range_size=drafts.range_size,
    )


def head_drafts_from_wire(
    message: stage_pb2.StreamVerdictsResponse, vocab_size: int, announced_by: stage_pb2.StreamVerdictsResponse | None = None
) -> HeadDrafts | None:
    """Decode the drafts after a message's verdicts, or after those of the message that they were `announced_by`, if any.

    Raises ProtocolError if they are malformed or too many.
    """
    if announced_by is not None and (message.nodes or message.drafts_follow or not message.HasField("drafts")):
        raise ProtocolError("verdicts announced a head's drafts, but another message followed")
    if not message.HasField("drafts"):
        return None
    drafts = message.drafts
    if len(drafts.widths) > MAX_HEAD_DEPTH or not all(1 <= width <= MAX_HEAD_CANDIDATES for width in drafts.widths):
        raise ProtocolError(f"a head drafts at most {MAX_HEAD_DEPTH} steps of 1 to {MAX_HEAD_CANDIDATES} candidates")
    if not sum(drafts.widths) == len(drafts.tokens) == len(drafts.confidences):
        raise ProtocolError("the columns of a head's drafts differ in length")
    if drafts.widths and drafts.node not in (announced_by or message).nodes:
        raise ProtocolError(f"a head's drafts follow tree token {drafts.node}, whose verdict did not come with them")
    if not all(0 < confidence <= 1 for confidence in drafts.confidences):
        raise ProtocolError("a head's confidences are not above 0 and at most 1")
    candidates = zip(map(TokenId, drafts.tokens), drafts.confidences, strict=True)
    steps = tuple(tuple(islice(candidates, width)) for width in drafts.widths)
    if max(drafts.tokens, default=0) >= vocab_size or any(len(dict(step)) < len(step) for step in steps):
        raise ProtocolError(f"a head's candidates are not distinct tokens of the vocabulary of {vocab_size}")
    range_size = min(drafts.range_size, vocab_size)
    return HeadDrafts(TreeTokenId(drafts.node), steps, drafts.micros / 1e6, drafts.is_batched, range_size)
