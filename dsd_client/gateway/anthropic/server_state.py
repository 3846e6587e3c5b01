"""The fields of /v1/messages by which Anthropic's server holds or edits a conversation."""

from typing import Literal, Self

from pydantic import Field, model_validator

from dsd_client.chat.messages import Body, Text
from dsd_client.gateway.protocol.unsupported import refusal


class Thread(Body):
    """A thread's first request has the whole conversation, so only a later one is refused."""

    type: Text

    @model_validator(mode="after")
    def _refuse_to_continue(self) -> Self:
        if self.type != "create":
            raise refusal("thread", "cannot be continued, since none is kept here; send the whole conversation without it")
        return self


class Resumption(Body):
    token: Text | None = None

    @model_validator(mode="after")
    def _refuse_a_token(self) -> Self:
        if self.token:
            raise refusal("resumption.token", "is unknown, since no turn is paused here; leave it out")
        return self


class KeptTurns(Body):
    type: Text
    value: int | None = Field(None, ge=0)


class ContextEdit(Body):
    type: Text
    keep: Literal["all"] | KeptTurns | None = None

    @model_validator(mode="after")
    def _refuse_other_edits(self) -> Self:
        if not self.type.startswith("clear_thinking_"):
            raise refusal("context_management.edits", "can only clear thinking here; shorten the conversation in the client")
        return self

    @property
    def turns(self) -> int | None:
        """The number of turns that keep their reasoning, or None for all."""
        if self.keep is None:
            return 1
        return self.keep.value if isinstance(self.keep, KeptTurns) else None


class ContextManagement(Body):
    edits: list[ContextEdit] | None = None

    @property
    def turns_with_reasoning(self) -> int | None:
        """The number of latest turns that keep their reasoning, or None for all."""
        return min((edit.turns for edit in self.edits or () if edit.turns is not None), default=None)
