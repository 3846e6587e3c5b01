"""The decoding configurations that a benchmark compares."""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from dsd_client.swarm.conversation_options import AcceptanceMode, ConversationOptions


@dataclass(frozen=True, slots=True)
class Mode:
    """A decoding configuration, with the name that it has in reports."""

    name: str
    options: ConversationOptions
    exact: str = ""
    """The name of the exact mode that this mode relaxes, or "" if it is exact itself."""

    def relaxed(self, nats: float, acceptance: AcceptanceMode = "adaptive") -> "Mode":
        """Return this mode with relaxed acceptance and a tolerance of `nats`."""
        rule = "" if acceptance == "adaptive" else f"{acceptance} "
        return self.variant(f"{rule}{nats:g} nats", {"acceptance": acceptance, "tolerance": nats})

    def variant(self, label: str, options: ConversationOptions) -> "Mode":
        """Return a mode whose `options` may change the text, and which is therefore compared with this one."""
        return Mode(f"{self.name}, {label}", {**self.options, **options}, exact=self.name)

    def of_caller(self, caller: str) -> "Mode":
        """Return this mode under its own caller id, so that it cannot draft from the cached completions of other runs."""
        return replace(self, options={**self.options, "caller": caller})

    @property
    def is_blocking(self) -> bool:
        return self.options.get("speculation") == "blocking"


OFF = Mode("off", {"speculation": "off", "schedule": "plain"})
"""The reference for speed and text: one round trip per token, even on a node that could decode ahead."""
BLOCKING = Mode("blocking", {"speculation": "blocking"})
LINEAR = Mode("linear", {"speculation": "streaming", "candidates": 1})
"""Streaming speculation without branches, in the schedule that is predicted to be the fastest."""
STREAMING = Mode("streaming", {"speculation": "streaming"})
MODES: tuple[Mode, ...] = (OFF, BLOCKING, LINEAR, STREAMING)
DSI = Mode("DSI", {"schedule": "pipelined trees", "candidates": 1})
"""The algorithm of the DSI paper: one chain of drafts, which is always pipelined."""
HEAD_ALONE = Mode("head alone", {"speculation": "streaming", "head_drafts": "only"})
NO_HEAD = Mode("no head", {"speculation": "streaming", "head_drafts": "off"})
HEAD_MODES = (HEAD_ALONE, NO_HEAD)
"""The two sources of drafts between which `streaming` chooses if the last stage has a draft head."""
FORCED = (
    Mode("idle drafting", {"schedule": "idle drafting"}),
    Mode("taking turns", {"schedule": "taking turns"}),
    Mode("pipelined trees", {"schedule": "pipelined trees"}),
)
BY_NAME: Mapping[str, Mode] = {
    **{mode.name.lower().replace(" ", "-"): mode for mode in (*MODES, DSI, *FORCED, *HEAD_MODES)},
    "plain": OFF,
    "rounds": BLOCKING,
}
"""The modes by their names on the command line, which include every schedule's."""
