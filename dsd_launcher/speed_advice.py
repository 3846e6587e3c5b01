"""Names the faster `--context-length` in the terminal of `dsd up`, once this machine serves with weights that spill."""

import asyncio
from collections.abc import Callable
from pathlib import Path

from dsd_launcher.child import ChildProgram, Message, run_child

LABEL = "faster"
SETTLED_SECONDS = 5.0
"""How long the layers and the context must stay as they are. Machines load and move one after another."""
PLANNING_SECONDS = 120.0
"""The child waits up to 30 s for the swarm, and then reads the model's header and plans for a few seconds."""


class SpeedAdvice:
    """A child process plans the advice, so that the launcher never holds the planner's memory."""

    def __init__(self, say: Callable[[str], None], log: Callable[[str, str], None]) -> None:
        self._say = say
        self._log = log
        self._spilling_layout = ""
        self._context = 0
        self._has_changed = asyncio.Event()
        self._told = ""

    def on_ready(self, event: Message) -> None:
        """Take the node's `ready` event."""
        self._spilling_layout = event["layout"] if event.get("spilled_bytes") else ""
        self._has_changed.set()

    def on_swarm(self, event: Message) -> None:
        """Take the gateway's `swarm` event. It has a context once there is a pipeline."""
        if (context := event.get("context_length") or 0) != self._context:
            self._context = context
            self._has_changed.set()

    async def run(self, directory: Path) -> None:
        """Plan after each change, until cancelled. `directory` is the launcher's."""
        program = ChildProgram(LABEL, "dsd_launcher.context_advice", [str(directory)], {})
        while True:
            await self._has_changed.wait()
            self._has_changed.clear()
            await asyncio.sleep(SETTLED_SECONDS)
            if self._spilling_layout and self._context and not self._has_changed.is_set():
                is_late = asyncio.Event()
                deadline = asyncio.get_running_loop().call_later(PLANNING_SECONDS, is_late.set)
                await run_child(program, is_late, self._on_event, self._log)
                deadline.cancel()

    def _on_event(self, event: Message) -> None:
        if event["event"] == LABEL and event["message"] != self._told and not self._has_changed.is_set():
            self._told = event["message"]
            self._say(f"{LABEL}: {self._told}")
