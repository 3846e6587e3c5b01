"""The gateway's process: `python -m dsd_launcher.gateway DIR serve ...` is `dsd-client serve` with the controls of DIR."""

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from dsd_client import __main__ as client
from dsd_client.chat.reasoning_setting import parse_setting
from dsd_core.errors import UsageError
from dsd_core.local_state.home_files import Phase
from dsd_core.local_state.resting_node import DIRECTORY_VARIABLE
from dsd_core.membership.record import PeerRecord
from dsd_core.network.access.founder import founders_key
from dsd_launcher.expulsion import expulsion
from dsd_launcher.home import Home, Wish
from dsd_launcher.invitation import invitation
from dsd_launcher.members import HomeMembers
from dsd_launcher.model_names import model_name
from dsd_launcher.pairing import forget_pairing, open_pairing, read_pairing
from dsd_launcher.programs import client_drafter
from dsd_launcher.switching import request_switch, why_no_switch
from dsd_node.sharing.drafter_cancellation import cancel_drafter_download
from dsd_node.switching.requests import CANCELLED_EXIT_CODE, Step, SwitchReport, cancel, read_report

if TYPE_CHECKING:
    from dsd_client.gateway.controls.machine import Choice, Choices, Invitation, Machine, Pairing, PairingLink, Plan, Switch
    from dsd_node.switching.choices import ModelChoice

PLANNING_SECONDS = 3.0
"""How long the picker's list may plan, since that slows this process's answers. The page plans a model when it is picked."""


class HomeControls(HomeMembers):
    """The gateway's `Controls`, through the same files that `dsd pause`, `dsd resume` and `dsd use` write."""

    def __init__(self, home: Home) -> None:
        super().__init__(home)
        self._is_founder = False
        with suppress(UsageError):  # The node reports a damaged file.
            self._is_founder = founders_key(home.node_dir, home.require_setup().seeds.secret) is not None

    def machine(self) -> "Machine":
        state, is_paused = self._home.read_state(), self._home.has_wish(Wish.PAUSE)
        if is_paused and state.phase not in (Phase.DRAINING, Phase.PAUSED):  # The launcher has yet to see the wish.
            state.phase, state.detail = Phase.DRAINING, ""
        return {
            "state": state.phase,
            "detail": state.detail,
            "is_paused": is_paused,
            "peer_id": state.peer_id,
            "is_founder": self._is_founder,
            "is_needed": state.is_needed,
            "drafter": state.drafter_detail,
            "problem": state.problem,
            "pause": state.pause,
        }

    def drafter(self) -> str:
        return client_drafter(self._home.require_setup(), self._home.read_state().drafter)

    def reasoning(self) -> str | None:
        with suppress(UsageError):  # The next `dsd up` reports a damaged file or value. Requests go on without it.
            if saved := self._home.require_setup().options.get("reasoning"):
                return parse_setting(saved)
        return None

    def set_paused(self, is_paused: bool) -> None:
        if is_paused and self._home.has_wish(Wish.PAUSE):  # The pause keeps its end.
            self._home.set_wish(Wish.AT_ONCE, True)
        elif is_paused or not self._home.wake():
            self._home.set_paused(is_paused)

    def invitation(self) -> "Invitation":
        return invitation(self._home, self._home.require_setup(), self._home.read_state().listen)

    def pairing(self) -> "Pairing | None":
        return read_pairing(self._home)

    def pair(self) -> "PairingLink":
        return open_pairing(self._home)

    def unpair(self) -> None:
        forget_pairing(self._home)

    def models(self, records: Sequence[PeerRecord]) -> "Choices":
        from dsd_launcher.swarm_machines import running_machines  # The page opens sooner without these.
        from dsd_node.switching.choices import list_choices

        anchor, machines = self._home.require_setup().seeds.anchor, running_machines(self._home, records)
        choices = list_choices(records, anchor, machines, PLANNING_SECONDS)
        return {"choices": [_as_choice(each) for each in choices if each.is_supported], "refusal": why_no_switch(self._home)}

    def plan(self, model: str, records: Sequence[PeerRecord]) -> "Plan":
        from dsd_launcher.swarm_machines import running_machines
        from dsd_node.forecast.wording import plan_rows
        from dsd_node.switching.choices import plan_named

        plan = plan_named(model_name(model), running_machines(self._home, records))
        return {"model": model, "fits": plan.fits, "spills": plan.spilled_bytes > 0, "rows": plan_rows(plan)}

    def use(self, model: str) -> "Switch":
        return _as_switch(request_switch(self._home, model))

    def switch(self) -> "Switch | None":
        report = read_report(self._home.node_dir)
        return _as_switch(report) if report else None

    def cancel_switch(self) -> None:
        cancel(self._home.node_dir)

    def cancel_drafter(self) -> None:
        cancel_drafter_download(self._home.node_dir)

    def expulsion(self) -> str:
        with suppress(UsageError):  # The next `dsd up` reports a damaged file.
            return expulsion(self._home)
        return ""


def _as_choice(choice: "ModelChoice") -> "Choice":
    return {
        "name": choice.name,
        "title": choice.title,
        "source": choice.source,
        "size_bytes": choice.size_bytes,
        "fits": choice.fits,
        "is_current": choice.is_current,
        "spills": choice.spills,
        "plan": choice.summary,
    }


def _as_switch(report: SwitchReport) -> "Switch":
    step = Step.CHECKING if report.step == Step.WAITING else report.step
    return {
        "id": report.id,
        "model": report.model,
        "state": "cancelled" if report.exit_code == CANCELLED_EXIT_CODE else step,
        "detail": report.detail,
        "loaded_bytes": report.loaded_bytes,
        "total_bytes": report.total_bytes,
    }


if __name__ == "__main__":
    directory = sys.argv.pop(1)
    os.environ[DIRECTORY_VARIABLE] = directory
    client.cli.context_settings["obj"] = HomeControls(Home(Path(directory)))
    client.main()
