"""The part of a stage's description that follows from its model, its span and this release."""

from dsd_core.activations.choice import weight_bits
from dsd_core.network.cpu_tag import cpu_tag, gpu_tags
from dsd_core.release import PROTOCOL_VERSION
from dsd_core.wire.activations import Activations, activations_to_wire
from dsd_core.wire.costs import costs_to_wire
from dsd_core.wire.heads import head_info_to_wire
from dsd_core.wire.hidden import dtype_to_wire
from dsd_core.wire.images import image_support_to_wire
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.grammar import RELEASE
from dsd_engine.model.draft_head import head_of, passes_taps
from dsd_engine.model.interface import Model, image_support_of
from dsd_engine.model.replay import replayer_of, rewind_tokens_of
from dsd_engine.weights.hub.weights_id import weights_id_to_wire
from dsd_node.stage.scheduler import Scheduler


def describe_span(source: Model, scheduler: Scheduler, cpu_salt: bytes) -> stage_pb2.DescribeResponse:
    """Describe the model, the span with its measured costs, and the features that this stage offers."""
    span, shape = scheduler.span, source.shape
    computes_in = getattr(span, "compute_dtype", span.states)
    pass_rows, pass_micros = costs_to_wire(scheduler.costs.curve())
    return stage_pb2.DescribeResponse(
        protocol_version=PROTOCOL_VERSION,
        model=source.name,
        manifest_hash=bytes.fromhex(shape.manifest_hash),
        fingerprint=bytes.fromhex(shape.fingerprint),
        weights_id=weights_id_to_wire(source.weights_id),
        first_layer=span.layers.start,
        end_layer=span.layers.stop,
        num_layers=shape.num_layers,
        hidden_size=shape.hidden_size,
        vocab_size=shape.vocab_size,
        dtype=dtype_to_wire(span.states),
        compute_dtype=stage_pb2.DATA_TYPE_UNSPECIFIED if computes_in is span.states else dtype_to_wire(computes_in),
        max_positions=shape.max_positions,
        llguidance=RELEASE,
        pass_rows=pass_rows,
        pass_micros=pass_micros,
        cpu_tag=cpu_tag(cpu_salt) if scheduler.uses_cpu else b"",
        gpu_tags=gpu_tags(cpu_salt, scheduler.device),
        state_width=span.hidden_size,
        prefers_chains=replayer_of(span) is not None,
        rollback_rows=replayer.rollback_rows if (replayer := replayer_of(span)) else 0,
        rewind_tokens=rewind_tokens_of(span),
        head=head_info_to_wire(head.info) if (head := head_of(span)) else None,
        passes_taps=passes_taps(span),
        images=image_support_to_wire(image_support_of(span)),
        decodes_ahead=span.starts and span.ends,
    )


def describe_formats(
    source: Model, scheduler: Scheduler, fixed: Activations | None, is_deterministic: bool
) -> stage_pb2.DescribeResponse:
    """Describe what a client needs to choose the format of hidden states. `fixed` is None if that follows the link."""
    return stage_pb2.DescribeResponse(
        activations=activations_to_wire(fixed or Activations.FP32),
        follows_link=fixed is None and not is_deterministic,
        weight_bits=0 if is_deterministic else weight_bits(source.shape.quantisation, source.shape.hidden_size),
        prefill_row_micros=scheduler.prefill_costs.row_seconds * 1e6,
    )
