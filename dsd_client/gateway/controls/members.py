"""The routes with which the founder's page invites, lists and revokes members. No API key opens them, only the owner's."""

from typing import Any, NotRequired, Protocol

from fastapi import APIRouter, Depends, Response
from pydantic import Field
from typing_extensions import TypedDict

from dsd_client.chat.messages import Body, Text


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

    def invite(self, name: str, *, may_serve: bool) -> Invited: ...

    async def members(self) -> dict[str, Any]:
        """Return a `MemberList`."""

    async def revoke(self, name: str | None, *, shared_code: bool) -> Revoked: ...


def member_routes(controls: MemberControls) -> APIRouter:
    async def forbid_caching(response: Response) -> None:
        response.headers["Cache-Control"] = "no-store"

    router = APIRouter(prefix="/members", dependencies=[Depends(forbid_caching)])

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
