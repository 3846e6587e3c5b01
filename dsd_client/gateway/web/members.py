"""The routes with which the founder's page invites, lists and revokes members.

They need the owner's key besides a request from this machine. An API key is for using the swarm, and a proxy or a tunnel that
adds no header makes its visitors look local.
"""

import hmac
from typing import Annotated, Any, NotRequired, Protocol

from fastapi import APIRouter, Depends, Request, Response
from fastapi.security import APIKeyHeader
from pydantic import Field
from typing_extensions import TypedDict

from dsd_client.chat.messages import Body, Text
from dsd_client.gateway.web.local_requests import NotLocal, is_from_this_machine

OWNER_KEY = APIKeyHeader(name="x-dsd-owner-key", scheme_name="OwnerKey", auto_error=False)
NOT_OWNER = "only the founder can manage members; run `dsd up` on the machine that created the swarm, and open its link there"
NO_KEY = "this browser lacks the owner's key, or has a replaced one; run `dsd up` again, and open the link that it prints"


class Member(TypedDict):
    """An invitation, and the names of its running nodes. `created_at` is in Unix seconds, or null if a backup lacked it."""

    name: str
    may_serve: bool
    created_at: int | None
    is_revoked: bool
    nodes: list[str]


class SharedCode(TypedDict):
    """Whether the swarm's join code is retired, and the running nodes that retiring it would expel."""

    is_retired: bool
    nodes: list[str]


class MemberList(TypedDict):
    invitations: list[Member]
    shared_code: SharedCode


class Invited(TypedDict):
    """The command with which a person joins, which is secret, and what limits its use."""

    name: str
    command: str
    notes: list[str]


class Revoked(TypedDict):
    """The outcome. Retiring the shared code replaces the owner's key, and `owner_key` is then the new one."""

    message: str
    notes: list[str]
    owner_key: NotRequired[str]


class InviteRequest(Body):
    name: Text = Field(max_length=256)
    may_serve: bool = Field(False, strict=True)


class RevokeRequest(Body):
    """The person to revoke, or with `shared_code` the swarm's join code."""

    name: Text | None = Field(None, max_length=256)
    shared_code: bool = Field(False, strict=True)


class MemberControls(Protocol):
    """The launcher's side of these routes. The methods may raise DsdError, and those that are not async may block."""

    def owner_key(self) -> str:
        """Return the key in the link of `dsd up`."""

    def invite(self, name: str, *, may_serve: bool) -> Invited: ...

    async def members(self) -> dict[str, Any]:
        """Return a `MemberList`."""

    async def revoke(self, name: str | None, *, shared_code: bool) -> Revoked: ...


def member_routes(controls: MemberControls) -> APIRouter:
    def require_owner(request: Request, response: Response, given: Annotated[str | None, Depends(OWNER_KEY)]) -> None:
        if not (is_from_this_machine(request) and (key := controls.owner_key())):
            raise NotLocal(NOT_OWNER)
        if not hmac.compare_digest((given or "").encode(), key.encode()):
            raise NotLocal(NO_KEY)
        response.headers["Cache-Control"] = "no-store"

    router = APIRouter(prefix="/members", dependencies=[Depends(require_owner)])

    @router.get("", response_model=MemberList)
    async def members() -> dict[str, Any]:
        """List the invitations, and the nodes that run under each and under the shared code."""
        return await controls.members()

    @router.post("/invite")
    def invite_member(body: InviteRequest) -> Invited:
        """Invite a person to use the swarm, or also to serve it. Repeating it returns the same invitation."""
        return controls.invite(body.name, may_serve=body.may_serve)

    @router.post("/revoke")
    async def revoke_member(body: RevokeRequest) -> Revoked:
        """Exclude all machines of a person, or retire the shared code for good."""
        return await controls.revoke(body.name, shared_code=body.shared_code)

    return router
