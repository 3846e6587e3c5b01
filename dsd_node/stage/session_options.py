"""The options that a client and a stage agree on when a session opens."""

from dataclasses import dataclass

from dsd_core.membership.ids import PeerId
from dsd_core.network.links.paths import Paths
from dsd_core.speculation.images import Image
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.wire.activations import Activations
from dsd_node.stage.chunk_sizes import WHOLE_MODEL, Route
from dsd_node.stage.session_taps import NO_TAPS, SessionTaps


@dataclass(frozen=True, slots=True)
class Ring:
    """A stage's neighbours for late inputs: those in the pipeline, except that the first stage follows the last."""

    session_id: bytes
    source: PeerId
    target: PeerId
    target_paths: Paths


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionOptions:
    """The validated settings of one session on one stage. They do not change while it is open."""

    owner: PeerId
    """The peer that opened the session. Only this peer may read its verdicts or close it."""
    upstream: PeerId
    """The only peer that may send frames to the session."""
    rule: ChoiceRule | None
    """How tokens are sampled; None on any stage but the last."""
    idle_seconds: float
    max_tokens: int
    """The KV capacity that the session may grow to."""
    taps: SessionTaps = NO_TAPS
    activations: Activations = Activations.FP32
    """The format of the hidden states that the stage sends."""
    received_activations: Activations = Activations.FP32
    images: tuple[Image, ...] = ()
    route: Route = WHOLE_MODEL
    is_owners: bool = False
    """Whether the client is on the node's own machine or LAN."""
    is_tool_step: bool = False
    boundaries: tuple[int, ...] = ()
    """The token counts at which the caller's later prompts are likely to branch off."""
    prompt_tokens: int = 0
    """The length of the first prompt, or 0 if the client has not stated it."""
    ring: Ring | None = None
    """The ring of the lane's workers, if frames may travel ahead of their inputs."""
