"""Turns the children's events into this machine's state, and into a few lines for the user."""

import time
from collections.abc import Callable
from functools import partial

from dsd_core.address import Address
from dsd_core.local_state.home_files import LauncherState, Phase
from dsd_core.membership.record import PAUSE_REASONS
from dsd_core.network.links.interfaces import hosts_for_devices
from dsd_core.reporting.swarm_news import SwarmNews
from dsd_core.sizes import format_bytes
from dsd_core.waiting import Reason, describe_problem
from dsd_launcher.child import Message
from dsd_launcher.output import UserOutput
from dsd_launcher.programs import GATEWAY, NODE
from dsd_launcher.second_model import SECOND, SecondProgress
from dsd_launcher.speed_advice import SpeedAdvice
from dsd_launcher.transfer import Transfer, percent
from dsd_node.limits.pause_policy import Pause

PERCENT_STEP = 20
"""The terminal gets a line for each such step of a download or a load. The state has every percent."""
PAUSE_STOPS_MODEL = "the other machines cannot hold the model, so it stops until this one serves again"
STOP_CUTS_OFF = "this is the only relay, so the other homes are cut off until it returns; `dsd pause` keeps them connected"
MAX_LAN_URLS = 2
HANDING_OVER = "it serves until the other machines have taken over its layers"


class Progress:
    """Holds the `state` that the supervisor publishes. `on_page` is called once, when the page can be opened."""

    def __init__(self, state: LauncherState, output: UserOutput, on_page: Callable[[str], None]) -> None:
        self.state = state
        self.has_worked: set[str] = set()
        """The children that got as far as serving, or for the gateway listening, in this run of `dsd up`."""
        self.is_expelled = False
        """Whether the swarm no longer admits this machine, as after a revocation."""
        self.on_switch: Callable[[str], None] = lambda _: None
        """Gets the model's name when this machine's node has switched its swarm."""
        self.is_serving = False
        """Whether the running node has loaded layers, which others could take over."""
        self.second = SecondProgress(state, output)
        self.speed_advice = SpeedAdvice(output.say, self.log_of("planner"))
        self._output = output
        self._news = SwarmNews(output.say, self._say_ready)
        self._download, self._drafter_download, self._projector_download = Transfer(), Transfer(), Transfer()
        self._shown_projector_step: int | None = None
        self._announced_drafter = ""
        self._on_page = on_page
        self._shown_step: tuple[str, int] | None = None
        self._serving = ""
        self._gateway_wait = ""
        self._node_listens = self._is_stopping = False

    def enter(self, phase: Phase, detail: str) -> None:
        """Change the node's phase, and say so."""
        self.state.phase, self.state.detail = phase, detail
        self._output.say(self.state.describe())

    def tick(self) -> None:
        # In the other phases this machine is the missing one.
        if self.state.phase in (Phase.WAITING, Phase.LOADING, Phase.SERVING, Phase.USING):
            self._news.tell(time.monotonic())

    def follow_pause(self, requested: Pause | None) -> None:
        """Show the pause of a node that waits for its address or its restart. One that listens reports its pauses itself."""
        if self._node_listens:
            return
        if requested and self.state.phase in (Phase.WAITING, Phase.RESTARTING):
            self.enter(Phase.PAUSED, requested.describe(is_relay=False))
        elif not requested and self.state.phase == Phase.PAUSED:
            self.state.phase, self.state.detail = Phase.WAITING, ""

    def _on_pausing(self, reason: str) -> None:
        self.is_serving, self.state.pause = False, reason
        if self.state.phase == Phase.SERVING:
            if self.state.is_needed:
                self._output.say(f"warning: {PAUSE_STOPS_MODEL}")
            detail = "running requests get 30 s to end" if self.state.is_needed else HANDING_OVER
            self.enter(Phase.DRAINING, detail if reason == Reason.PAUSED else f"{detail}; {describe_problem(reason)}")

    def on_stop(self) -> None:
        self._is_stopping = True
        if self.state.is_sole_relay:
            self._output.say(f"warning: {STOP_CUTS_OFF}")
        self.state.phase, self.state.detail = Phase.DRAINING, ""
        self._output.say("stopping: running requests get 30 s; Ctrl-C stops at once")

    def on_crash(self, name: str, cause: str, pause_seconds: float) -> None:
        detail = f"the {name} stopped, and starts again in {pause_seconds:.0f} s: {cause}"
        if name == NODE:
            self._node_listens = False
            self.enter(Phase.RESTARTING, detail)
        elif name == SECOND:
            self.second.on_crash(detail)
        else:
            self._output.say(f"{Phase.RESTARTING}: {detail}")

    def on_node_event(self, event: Message) -> None:
        state = self.state
        match event:
            case {"event": "started", "pid": pid}:
                state.phase, state.detail, state.pids[NODE], self._shown_step = Phase.STARTING, "", pid, None
                self._node_listens = state.is_sole_relay = False
                state.pause = ""
                # The gateway unloads its draft model, so that the new node measures the memory without it.
                self.is_serving, state.drafter, state.drafter_detail, state.problem = False, "", "", ""
                self.second.on_reserve({})
            case {"event": "second_model"}:
                self.second.on_reserve(event)
            case {"event": "drafter"}:
                self._on_drafter(event)
            case {"event": "relay", "is_sole": is_sole}:
                state.is_sole_relay = is_sole
            case {"event": "expelled"}:
                self.is_expelled = True
                self.has_worked.discard(NODE)  # Its error then ends `dsd up`, instead of causing a restart.
            case {"event": "switched", "model": model}:
                self.on_switch(model)
            case {"event": "paused", "message": message} if not self._is_stopping:
                self.has_worked.add(NODE)  # A failure after the pause must not end the relay for good.
                state.pause = Reason.PAUSED
                self.enter(Phase.PAUSED, message)
            case {"event": "waiting", "reason": reason, "message": message} if reason in PAUSE_REASONS:
                if not self._is_stopping:
                    state.pause = reason
                    self.enter(Phase.WAITING, message)
            case {"event": "resumed"} if not self._is_stopping:
                state.phase, state.detail, self._shown_step = Phase.STARTING, "", None
                state.pause = ""
            case {"event": "pausing", "reason": reason}:
                self._on_pausing(reason)
            case _ if state.phase == Phase.DRAINING:
                pass
            case {"event": "listening", "peer_id": peer_id}:
                state.peer_id, self._node_listens = peer_id, True
            case {"event": "waiting", "message": message}:
                state.phase, state.detail = Phase.WAITING, message
                self._output.warn(Phase.WAITING, state.detail)
            case {"event": "loading", "layers": [first, end], "loaded_bytes": loaded, "total_bytes": total}:
                self._on_loading(f"layers {first}:{end}", loaded, total)
            case {"event": "reading", "layers": [first, end], "loaded_bytes": loaded, "total_bytes": total}:
                self._on_loading(f"layers {first}:{end} from the disk", loaded, total)
            case {"event": "ready", "layers": [first, end], "model": model, "peer_id": peer_id}:
                self.has_worked.add(NODE)
                self.is_serving, state.peer_id, self._serving = True, peer_id, f"layers {first}:{end} of {model}"
                self.enter(Phase.SERVING, self._serving)
                if layout := event.get("layout"):
                    self._output.say(f"memory: {layout}")
                self.speed_advice.on_ready(event)
                self._say_gateway_wait()
            case {"event": "unloaded"}:
                self.enter(Phase.SERVING, f"{self._serving}, unloaded until the next request")
            case {"event": "problem", "reason": reason, "message": message}:
                state.problem = message
                if state.phase == Phase.SERVING:
                    state.detail = f"{self._serving}, but {message}" if reason else self._serving
                if reason:
                    self._output.warn("warning", message)

    def _on_loading(self, layers: str, loaded: int, total: int) -> None:
        self.state.phase, self.state.detail = Phase.LOADING, f"{layers}, {self._download.describe(loaded, total)}"
        step = (layers, percent(loaded, total) // PERCENT_STEP)
        if step != self._shown_step and loaded < total:
            self._shown_step = step
            self._output.say(self.state.describe())

    def _on_drafter(self, event: Message) -> None:
        state = self.state
        match event:
            case {"state": "downloading", "name": name, "loaded_bytes": loaded, "total_bytes": total}:
                state.drafter_detail = f"fetching {name}, {self._drafter_download.describe(loaded, total)}"
                if name != self._announced_drafter:
                    self._announced_drafter, source = name, " from another machine" if event.get("from_peers") else ""
                    self._output.say(f"drafter: fetching {name} ({format_bytes(total)}){source} in the background")
            case {"state": "ready", "drafter": drafter}:
                state.drafter, state.drafter_detail = drafter, ""
            case {"state": "failed", "message": message}:
                state.drafter_detail = message
                self._output.warn("drafter", f"{message}; answers are the same without it, but slower")
            case _:
                state.drafter, state.drafter_detail, self._announced_drafter = "", "", ""

    def on_gateway_event(self, event: Message) -> None:
        state = self.state
        match event:
            case {"event": "started", "pid": pid}:
                state.pids[GATEWAY], state.model, state.paired_port = pid, None, None
            case {"event": "paired", "port": port}:
                state.paired_port = port
                self._output.say(f"paired devices: on port {port}; see `dsd pair`" if port else "paired devices: none")
            case {"event": "listening", "url": url}:
                self.has_worked.add(GATEWAY)
                is_first, state.url = state.url is None, url.replace("//0.0.0.0:", "//127.0.0.1:").replace("[::]", "[::1]")
                state.lan_urls = _lan_urls(url) if state.url != url else []
                if is_first:
                    self._output.say(f"page: {state.describe_page()}")
                    self._on_page(state.url)
            case {"event": "waiting", "reason": reason, "message": message}:
                is_news = reason in (Reason.LAYERS, Reason.HUB, Reason.UPGRADE)
                is_news |= reason == Reason.PEERS and state.phase == Phase.USING
                self._gateway_wait = message if is_news else ""
                self._say_gateway_wait()
            case {"event": "ready", "model": model}:
                state.model, self._gateway_wait = model, ""
                self._news.note_new_model()
                self._say_ready()
            case {"event": "swarm", "needed": needed, "outage": outage, "drafts": drafts}:
                # A guest learns of departures only from others. On a member, silence means that its own node is restarting.
                if state.phase == Phase.USING and not outage and event.get("silence"):
                    outage = event["silence"]
                    event = {**event, "outage": outage, "is_ready": False, "missed_machine": "this machine or its relay"}
                state.is_needed, state.outage, state.drafts = state.peer_id in needed, outage or "", _describe_drafts(drafts)
                self._news.note(event)
                self.speed_advice.on_swarm(event)
                self._on_projector(event.get("projector_download"))

    def _on_projector(self, download: Message | None) -> None:
        if download is None:
            self._shown_projector_step = None
            return
        loaded, total = download["loaded_bytes"], download["total_bytes"]
        text, step = self._projector_download.describe(loaded, total), percent(loaded, total) // PERCENT_STEP
        if step != self._shown_projector_step:
            self._shown_projector_step = step
            self._output.say(f"images: fetching the projector, {text}")

    def _say_ready(self) -> None:
        self._output.say(f"ready: chat at {self.state.url} or with `dsd chat`; the API is at {self.state.url}/v1")

    def _say_gateway_wait(self) -> None:
        """Say what the gateway lacks, unless this machine's node may be about to supply it."""
        if self._gateway_wait and self.state.phase not in (Phase.STARTING, Phase.WAITING):
            self._output.warn(Phase.WAITING, self._gateway_wait)

    def log_of(self, name: str) -> Callable[[str, str], None]:
        """Return the handler of a child's log records, which takes a level and a text."""
        return partial(self._on_log, name)

    def _on_log(self, name: str, level: str, text: str) -> None:
        self._output.log(name, text)
        # Waits arrive as events too, and until the gateway is ready its other warnings repeat the node's.
        is_news = not text.startswith("waiting: ") and (name == NODE or (name == GATEWAY and self.state.model is not None))
        if level in ("warning", "error", "critical") and is_news:
            self._output.warn(level, text)


def _lan_urls(url: str) -> list[str]:
    """Return the addresses at which other devices reach a page that listens on all of this machine's."""
    port, has_ipv6 = int(url.rpartition(":")[2]), "[::]" in url
    return [f"http://{Address(host, port)}" for host in hosts_for_devices() if has_ipv6 or ":" not in host][:MAX_LAN_URLS]


def _describe_drafts(drafts: Message) -> str:
    rate = f", {drafts['tokens_per_round']:.1f} tokens per round" if drafts["tokens_per_round"] else ""
    return f"{drafts['source'] or 'none'}{rate}"
