"""The `dsd` object of a request, which every API accepts as an extension."""

from typing import Annotated, Literal, cast

from pydantic import Field

from dsd_client.chat.messages import Body
from dsd_client.swarm.conversation_options import ConversationOptions, ScheduleName


class DsdOptions(Body):
    acceptance: Annotated[
        Literal["exact", "adaptive", "late", "adaptive+reasoning", "late+reasoning"] | None,
        Field(description="The rule for accepting drafts; all but exact are lossy. Defaults to the gateway's."),
    ] = None
    latency_factor: Annotated[
        float | None,
        Field(ge=0, le=1, description="The fraction of the tolerance that a lossy rule applies. Defaults to the gateway's."),
    ] = None
    schedule: Annotated[
        ScheduleName | None, Field(description="The schedule of speculation to force. Defaults to the gateway's.")
    ] = None


def overrides(*objects: DsdOptions | None) -> ConversationOptions:
    """Return the options that a request sets in these objects. A later object overrides an earlier one."""
    fields = set(DsdOptions.model_fields)
    dumps = [each.model_dump(include=fields, exclude_none=True) for each in objects if each is not None]
    return cast(ConversationOptions, {name: value for dump in dumps for name, value in dump.items()})
