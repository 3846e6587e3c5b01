"""The wire form of decoding ahead: a client's grants, and the progress of a node's run."""

from dsd_core.errors import ProtocolError
from dsd_core.speculation.events import DraftKind, Origin, RunProgress, SourceCounts
from dsd_core.speculation.frames import MAX_END_TOKENS, MAX_TREE_TOKEN_ID, Grant
from dsd_core.speculation.ids import TokenId, TreeTokenId
from dsd_core.wire.v1 import stage_pb2

_ORIGINS = (Origin.BONUS, Origin.ACCEPTED, Origin.RECOVERED)
_KINDS = {kind.value: kind for kind in DraftKind}


def grant_to_wire(grant: Grant) -> stage_pb2.Grant:
    return stage_pb2.Grant(
        after=grant.after,
        tokens=grant.tokens,
        max_tokens=grant.max_tokens,
        end_tokens=grant.end_tokens[:MAX_END_TOKENS],
        may_draft=grant.may_draft,
    )


def grant_from_wire(message: stage_pb2.Grant) -> Grant:
    """Decode a grant. Raises ProtocolError if it has too many end tokens, or ids that no message can hold."""
    if len(message.end_tokens) > MAX_END_TOKENS:
        raise ProtocolError(f"a grant names at most {MAX_END_TOKENS} end tokens, not {len(message.end_tokens)}")
    end_tokens = tuple(map(TokenId, message.end_tokens))
    grant = Grant(TreeTokenId(message.after), message.tokens, message.max_tokens, end_tokens, message.may_draft)
    if grant.last_id > MAX_TREE_TOKEN_ID:
        raise ProtocolError(f"a grant covers ids up to {MAX_TREE_TOKEN_ID}, not {grant.last_id}")
    return grant


def progress_to_wire(run: RunProgress) -> stage_pb2.RunProgress:
    message = stage_pb2.RunProgress(
        after=run.after,
        offset=run.offset,
        is_last=run.is_last,
        origins=map(_ORIGINS.index, run.origins),
        frames=run.frames,
        drafted=run.drafted,
        wasted=run.wasted,
    )
    for source in run.sources:
        message.sources.add(kind=source.kind.value, judged=source.judged, right=source.right, brought=source.brought)
    return message


def progress_from_wire(message: stage_pb2.StreamVerdictsResponse) -> RunProgress | None:
    """Decode where a message's verdicts stand in their run, or return None if they belong to none. Raises ProtocolError."""
    if not message.HasField("run"):
        return None
    run = message.run
    if len(run.origins) != len(message.nodes) or max(run.origins, default=0) >= len(_ORIGINS):
        raise ProtocolError("each streamed verdict needs a known origin")
    known = [each for each in run.sources[: len(_KINDS)] if each.kind in _KINDS]
    sources = [SourceCounts(_KINDS[each.kind], each.judged, min(each.right, each.judged), each.brought) for each in known]
    return RunProgress(
        after=TreeTokenId(run.after),
        offset=run.offset,
        origins=tuple(_ORIGINS[origin] for origin in run.origins),
        is_last=run.is_last,
        frames=run.frames,
        drafted=run.drafted,
        wasted=run.wasted,
        sources=tuple(sources),
    )
