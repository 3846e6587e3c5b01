"""The owner's controls of this machine: its state, pause, resume, the swarm's model, and adding a machine or a phone.

They exist only in a gateway that `dsd up` started. The join code admits anyone to the swarm, so the rules are stricter than for
the rest of the API: `--cors-origin` does not apply, and every request needs a key, even on loopback (`access.py`).
"""

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NotRequired, Protocol

from fastapi import APIRouter, Response
from pydantic import Field
from typing_extensions import TypedDict

from dsd_client.chat.messages import Body, Text
from dsd_client.gateway.auth.owner import OwnerKey
from dsd_client.gateway.controls.access import owner_only
from dsd_client.gateway.controls.members import MemberControls, member_routes
from dsd_core.membership.record import PeerRecord

PREFIX = "/v1/dsd/machine"


class Machine(TypedDict):
    """The state of this machine's node. `is_paused` is the owner's wish, which `state` follows after draining.

    So a pause and a resume return at once, without waiting for the change. `is_founder` means that this machine has created the
    swarm, and `is_needed` that a pause would stop the model. `drafter` says why there is no draft model yet, and `problem` what
    keeps the node from being of use; both may be empty. `pause` is the reason of a pause that has begun: "paused", "hours",
    "battery" or "traffic".
    """

    state: str
    detail: str
    is_paused: bool
    peer_id: str | None
    is_founder: NotRequired[bool]
    is_needed: NotRequired[bool]
    drafter: NotRequired[str]
    problem: NotRequired[str]
    pause: NotRequired[str]


class Invitation(TypedDict):
    """The commands that add a machine: on this LAN, and from anywhere that can reach this machine. Both hold the secret.

    With `needs_invitation` the shared code is retired, and `command` is one for the founder's machine. `invited_as` is the name
    in this machine's own invitation, if `command` holds that. With `is_public`, it holds no secret.
    """

    command: str
    command_with_host: str | None
    needs_invitation: NotRequired[bool]
    invited_as: NotRequired[str]
    is_public: NotRequired[bool]


@dataclass(frozen=True, slots=True)
class Pairing:
    """The API key of the paired devices, and the port on which they reach the gateway."""

    key: str = field(repr=False)
    port: int


class PairingLink(TypedDict):
    """The page's address with its key, the same on this machine's other networks, and the first as rows of "0" and "1"."""

    link: str
    other_links: list[str]
    qr_code: list[str]


class Choice(TypedDict):
    """A model that the swarm could switch to. `name` is what `use` takes.

    `plan` is its plan in one line. That is empty until its header is stored, and `fits` and `spills` are then rough.
    """

    name: str
    title: str
    source: str
    size_bytes: int | None
    fits: bool | None
    is_current: bool
    spills: NotRequired[bool]
    plan: NotRequired[str]


class Plan(TypedDict):
    """The report of `dsd plan` for a model on this swarm: its statements by their labels, such as "split" and "estimate"."""

    model: str
    fits: bool
    spills: bool
    rows: dict[str, list[str]]


class Choices(TypedDict):
    """The models for the picker. `refusal` says why this machine cannot order a switch, if it cannot."""

    choices: list[Choice]
    refusal: str | None


class Switch(TypedDict):
    """The progress of a switch: "checking", "downloading", "loading", "done", "failed" or "cancelled".

    The bytes are those of all machines. `id` tells one switch from the next.
    """

    id: NotRequired[str]
    model: str
    state: str
    detail: str
    loaded_bytes: int
    total_bytes: int


class UseRequest(Body):
    model: Text = Field(min_length=1, max_length=4096)


class Controls(MemberControls, Protocol):
    """The launcher's side of the controls. The methods may block, and may raise DsdError."""

    def owner_key(self) -> str: ...

    def machine(self) -> Machine: ...

    def set_paused(self, is_paused: bool) -> None:
        """Pause, cut a pause's hand-over short, or resume. A resume also wakes a node that has paused on battery."""

    def invitation(self) -> Invitation: ...

    def pairing(self) -> Pairing | None: ...

    def pair(self) -> PairingLink: ...

    def unpair(self) -> None: ...

    def models(self, records: Sequence[PeerRecord]) -> Choices: ...

    def plan(self, model: str, records: Sequence[PeerRecord]) -> Plan: ...

    def use(self, model: str) -> Switch: ...

    def switch(self) -> Switch | None: ...

    def cancel_switch(self) -> None: ...

    def cancel_drafter(self) -> None: ...

    def expulsion(self) -> str:
        """Return why the swarm no longer admits this machine's node, or ""."""

    def drafter(self) -> str | None:
        """Return the `drafter` that the default model's client should have now, or None to keep the present one."""

    def reasoning(self) -> str | None:
        """Return the saved default of reasoning, if there is one."""


def routes(
    controls: Controls, access: list[Any], owner_key: OwnerKey, records: Callable[[], Sequence[PeerRecord]]
) -> APIRouter:
    """Return the routes of the controls, behind the dependencies `access`."""
    router = APIRouter(prefix=PREFIX, dependencies=access)
    router.include_router(member_routes(controls), dependencies=owner_only(owner_key))
    pausing = threading.Lock()

    @router.get("")
    def machine() -> Machine:
        """Report the state of this machine's node."""
        return controls.machine()

    @router.post("/pause")
    def pause(at_once: bool = False) -> Machine:
        """Hand this machine's layers over and free its memory. With `at_once`, do not wait for the other machines."""
        with pausing:  # To the launcher, a second wish means "at once", so a repeated request must not pass for one.
            if not controls.machine()["is_paused"]:
                controls.set_paused(True)
            if at_once:
                controls.set_paused(True)
        return controls.machine()

    @router.post("/resume")
    def resume() -> Machine:
        """Start this machine's node again."""
        controls.set_paused(False)
        return controls.machine()

    # A POST, because browsers then always send an Origin header, and nothing caches or prefetches it.
    @router.post("/invite")
    def invite(response: Response) -> Invitation:
        """Return the command that adds a machine to the swarm."""
        response.headers["Cache-Control"] = "no-store"
        return controls.invitation()

    @router.post("/pair")
    def pair(response: Response) -> PairingLink:
        """Open a port for phones and other devices, unless it is open, and return the link that carries its key."""
        response.headers["Cache-Control"] = "no-store"
        return controls.pair()

    @router.post("/unpair")
    def unpair() -> None:
        """Close that port, and forget its key."""
        controls.unpair()

    @router.get("/models")
    def models() -> Choices:
        """List the models on this machine, in the swarm and in the catalogue."""
        return controls.models(records())

    # A POST, because it may fetch the model's header.
    @router.post("/plan")
    def plan(body: UseRequest) -> Plan:
        """Say how the swarm would run a model, without downloading its weights."""
        return controls.plan(body.model, records())

    @router.post("/use")
    def use(body: UseRequest) -> Switch:
        """Begin to switch the swarm to another model. Only the founder's machine can."""
        return controls.use(body.model)

    @router.get("/switch")
    def switch() -> Switch | None:
        """Report the last switch that was ordered on this machine."""
        return controls.switch()

    @router.post("/switch/cancel")
    def cancel_switch() -> Switch | None:
        """Cancel that switch and its downloads. This is refused once the machines are loading their layers."""
        controls.cancel_switch()
        return controls.switch()

    @router.post("/drafter/cancel")
    def cancel_drafter() -> None:
        """Stop the download of this machine's draft model, until its next start or model."""
        controls.cancel_drafter()

    return router
