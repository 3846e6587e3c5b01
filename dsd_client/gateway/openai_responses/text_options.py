"""The `text` of /v1/responses, in a request or in a `configuration_update`."""

from typing import Literal, Self

from pydantic import model_validator

from dsd_client.chat.messages import Body
from dsd_client.gateway.openai.fields import JsonSchema
from dsd_client.gateway.protocol.prompt_options import Verbosity


class TextFormat(JsonSchema):
    type: Literal["text", "json_object", "json_schema"]

    @model_validator(mode="after")
    def _require_a_schema(self) -> Self:
        if self.type == "json_schema" and self.definition is None:
            raise ValueError("a format of type json_schema needs a schema; add it")
        return self


class TextOptions(Body):
    format: TextFormat | None = None
    verbosity: Verbosity | None = None
