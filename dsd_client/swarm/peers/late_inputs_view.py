"""Says whether a pipeline on a LAN has late inputs, and if not, why not. It reads only the stages' descriptions and records."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise

from dsd_client.swarm.peers.stage import Stage
from dsd_client.swarm.peers.transfer import hop_formats, is_lan_hop
from dsd_core.activations.formats import Activations
from dsd_core.membership.ids import PeerId, public_bytes_of
from dsd_core.wire.orders import one_line
from dsd_core.wire.records import MAX_LINE_BYTES
from dsd_core.wire.v1.stage_pb2 import LateInputsReport

ON, OFF = "late inputs are on", "late inputs are off"
OBSTACLES = {
    LateInputsReport.OBSTACLE_IMAGES: "its prompt had images",
    LateInputsReport.OBSTACLE_NOT_REQUESTED: "its client did not ask for them, as with a compressed hop, or for scoring",
    LateInputsReport.OBSTACLE_NO_LINK: "the workers had no link, which they have now",
    LateInputsReport.OBSTACLE_OTHER_SESSIONS: "other requests ran at the same time",
    LateInputsReport.OBSTACLE_MISSED: "the workers' link did not deliver them before the frames, or other work came between",
    LateInputsReport.OBSTACLE_NOT_ANNOUNCED: (
        "its schedule counted on lookups, a draft model, trees, frames in flight or more drafts than a hybrid has snapshots, "
        "or it had several lanes or adaptive acceptance"
    ),
}
"""Why an answer has had no late inputs. An obstacle on one stage causes the later ones on the others."""

Names = Mapping[PeerId, str]


def describe_late_inputs(stages: Sequence[Stage], names: Names) -> list[str]:
    """Return a sentence for each reason, or one that says they are on. Only several stages on one LAN get any."""
    if len(stages) < 2 or not all(is_lan_hop(*hop) for hop in pairwise(stages)):
        return []
    reasons = [*_unfit_stages(stages, names), *_compressed_hops(stages, names)] or [*_missing_links(stages, names)]
    if reasons:
        return [f"{OFF}: {reason}" for reason in dict.fromkeys(reasons)]
    return [*_limits_on_drafts(stages, names)] or [_latest_answer(stages, names)]


def _unfit_stages(stages: Sequence[Stage], names: Names) -> Iterator[str]:
    for stage in stages:
        report = stage.description.late_inputs
        if report.lacks_worker:
            yield "the model runs on PyTorch, and only GGUF models have them"
        elif report.is_public:
            yield "the swarm is public, and only a private one has them"


def _compressed_hops(stages: Sequence[Stage], names: Names) -> Iterator[str]:
    for (sender, receiver), activations in zip(pairwise(stages), hop_formats(stages), strict=True):
        if activations is not Activations.FP32:
            remedy = "use a faster link" if sender.description.follows_link else "leave out --activations"
            yield f"the hop from {names[sender.peer]} to {names[receiver.peer]} is compressed to {activations.value}; {remedy}"


def _missing_links(stages: Sequence[Stage], names: Names) -> Iterator[str]:
    ring = [*stages, stages[0]] if len(stages) > 2 else stages
    for one, other in pairwise(ring):
        ends = (one, other), (other, one)
        if all(_is_linked(*end) for end in ends):
            continue
        causes = dict.fromkeys(filter(None, (_link_failure(*end) for end in ends)))
        for cause in causes or ["the next request makes one"]:
            yield f"{names[one.peer]} and {names[other.peer]} have no link between their workers: {cause}"


def _limits_on_drafts(stages: Sequence[Stage], names: Names) -> Iterator[str]:
    last = stages[-1].description
    if last.head.taps:
        yield f"{OFF} while the draft head is in use: it reads earlier layers, which only an MTP head does not"
    elif last.HasField("head"):
        for stage in stages:
            if stage.description.prefers_chains and not stage.description.rollback_rows:
                cause = f"{names[stage.peer]} has no snapshots of its recurrent state"
                yield f"{OFF} for frames with drafts: {cause}, which need free memory and llama.cpp 1.0, and no --deterministic"


def _latest_answer(stages: Sequence[Stage], names: Names) -> str:
    reports = [stage.description.late_inputs for stage in stages if stage.description.late_inputs.frames]
    if not reports:
        return ON
    worst = min(reports, key=lambda report: report.late_frames / report.frames)
    counts = f"{worst.late_frames:,} of the latest answer's {worst.frames:,} frames had them"
    if 2 * worst.late_frames >= worst.frames:
        return f"{ON}: {counts}"
    stated = {report.obstacle for report in reports}
    cause = next((text for obstacle, text in OBSTACLES.items() if obstacle in stated), "of something new to this release")
    return f"late inputs were off: {counts}, because {cause}"


def _is_linked(stage: Stage, other: Stage) -> bool:
    """Return whether a stage has its end of a link."""
    return any(link.is_up for link in stage.description.late_inputs.links if link.peer == public_bytes_of(other.peer))


def _link_failure(stage: Stage, other: Stage) -> str:
    links = stage.description.late_inputs.links
    return next((one_line(link.failure, MAX_LINE_BYTES) for link in links if link.peer == public_bytes_of(other.peer)), "")
