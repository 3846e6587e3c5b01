"""The transfer of hidden states between stages: their format, and the time that a row takes on each link."""

from collections.abc import Sequence
from statistics import median

from dsd_client.peers.stage import Stage
from dsd_core.membership.ids import public_bytes_of
from dsd_core.wire.activations import Activations, activations_from_wire, most_precise
from dsd_core.wire.bandwidth import bandwidths_from_wire

AMPLE_BANDWIDTH = 50e6
"""The bytes per second (400 Mbit/s) from which a link counts as free. Beyond it, a probe mostly times the two processors."""
MIN_ROW_SECONDS = 1e-4
"""The transfer time of a row below which a link counts as free."""


def activations_of(stages: Sequence[Stage]) -> Activations:
    """Return the format for every hop of a pipeline. Stages of earlier releases advertise none, which means uncompressed."""
    agreed = most_precise(activations_from_wire(stage.description.activations, Activations.FP32) for stage in stages)
    saves_nothing = len(stages) == 1 or (agreed is Activations.BF16 and stages[0].dtype.itemsize == 2)
    return Activations.FP32 if saves_nothing else agreed


def row_seconds(sender: Stage, receiver: Stage, activations: Activations, extra_bytes: int = 0) -> float:
    """Return the time to transmit one row and `extra_bytes`, or 0 if the bandwidth is ample or unknown.

    An unmeasured link counts as the sender's typical one, since the limit is usually its uplink.
    """
    if not (measured := bandwidths_from_wire(sender.description)):
        return 0.0
    bandwidth = measured.get(public_bytes_of(receiver.peer)) or median(measured.values())
    width = sender.description.state_width or sender.description.hidden_size
    seconds = (activations.row_bytes(width, sender.dtype) + extra_bytes) / bandwidth
    return seconds if bandwidth < AMPLE_BANDWIDTH and seconds >= MIN_ROW_SECONDS else 0.0


def slow_links(stages: Sequence[Stage]) -> dict[tuple[Stage, Stage], float]:
    """Return the seconds per row for each slow link between consecutive spans, in the format that its two ends agree on."""
    pairs = ((one, other) for one in stages for other in stages if one.description.end_layer == other.description.first_layer)
    return {pair: seconds for pair in pairs if (seconds := row_seconds(*pair, activations_of(pair)))}
