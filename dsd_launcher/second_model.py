"""The second node of `dsd up --also`, as the launcher sees it: whether the first node has left memory for it, and its state."""

from dataclasses import dataclass

from dsd_core.local_state.home_files import LauncherState, Phase
from dsd_core.waiting import Reason
from dsd_launcher.child import Message
from dsd_launcher.output import UserOutput
from dsd_launcher.transfer import Transfer

SECOND = "second node"
LABEL, PRICE_LABEL = "second model", "price of --also"


@dataclass(frozen=True, slots=True)
class Reserve:
    """The room that the first node has planned for the second model."""

    model: str
    layers: int
    device: str
    memory_bytes: int


class SecondProgress:
    """Turns the events about the second model into this machine's state, and into a few lines for the user."""

    def __init__(self, state: LauncherState, output: UserOutput) -> None:
        self.reserve: Reserve | None = None
        """The second node runs only while there is one."""
        self._state = state
        self._output = output
        self._download = Transfer()

    def on_reserve(self, event: Message) -> None:
        """Take an event of the first node. One without a model ends the second node."""
        self._on_price(event.get("price", ""))
        match event:
            case {"model": model, "layers": layers, "device": device, "memory_bytes": memory}:
                if (reserve := Reserve(model, layers, device, memory)) != self.reserve:
                    self.reserve = reserve
                    self._enter(Phase.STARTING, model)
            case {"problem": problem}:
                self.reserve = None
                self._warn(Phase.WAITING, f"{problem}; restart DSD to try again")
            case _:
                self.reserve = None
                self._enter("", "")

    def _on_price(self, price: str) -> None:
        if price and price != self._state.second_price:
            self._output.say(f"{PRICE_LABEL}: {price}")
        self._state.second_price = price

    def on_event(self, event: Message) -> None:
        """Take an event of the second node."""
        if (reserve := self.reserve) is None:
            return
        match event:
            case {"event": "started", "pid": pid}:
                self._state.pids[SECOND] = pid
            case {"event": "waiting", "reason": Reason.HUB, "message": message}:
                self._warn(Phase.WAITING, f"{reserve.model}: {message}")
            case {"event": "waiting", "message": message}:  # A busy first node may be slow to answer.
                self._enter(Phase.STARTING, f"{reserve.model}: {message}")
            case {"event": "loading", "loaded_bytes": loaded, "total_bytes": total}:
                is_first = self._state.second_phase != Phase.LOADING
                self._enter(Phase.LOADING, f"{reserve.model}, {self._download.describe(loaded, total)}")
                if is_first and loaded < total:
                    self._output.say(f"{LABEL}: fetching {reserve.model} in the background")
            case {"event": "ready", "context_tokens": tokens}:
                self._enter(Phase.SERVING, f"{reserve.model} on {reserve.device}, with a context of {tokens:,} tokens")
                self._output.say(f"{LABEL}: {self._state.second_detail}")

    def on_crash(self, detail: str) -> None:
        self._warn(Phase.RESTARTING, detail)

    def _warn(self, phase: Phase, detail: str) -> None:
        self._enter(phase, detail)
        self._output.warn(LABEL, detail)

    def _enter(self, phase: str, detail: str) -> None:
        self._state.second_phase, self._state.second_detail = phase, detail
