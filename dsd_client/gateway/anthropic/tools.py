"""The tools of /v1/messages, and their translation to functions."""

import json
from collections.abc import Iterable, Sequence
from typing import Annotated, Any, Literal

from pydantic import Field, StrictBool, Tag

from dsd_client.chat.messages import Body, Function, FunctionTool, InvalidRequest, Text, ToolName, by_type
from dsd_client.chat.request import ToolChoice
from dsd_client.gateway.protocol.inference import MAX_TOOLS
from dsd_client.gateway.protocol.unsupported import AllowedCallers

TEXT = {"type": "string"}
PREDEFINED: dict[str, tuple[str, dict[str, Any]]] = {
    "bash": ("Run a command in a persistent bash shell.", {"command": TEXT}),
    "text_editor": (
        "View a file or directory, create a file from file_text, replace the only old_str in a file by new_str, "
        "or insert insert_text after the line insert_line.",
        {
            "command": {"enum": ["view", "create", "str_replace", "insert"]},
            "path": TEXT,
            "view_range": {"type": "array", "items": {"type": "integer"}, "minItems": 2, "maxItems": 2},
            **dict.fromkeys(["file_text", "old_str", "new_str", "insert_text"], TEXT),
            "insert_line": {"type": "integer"},
        },
    ),
}
"""The description and arguments of the tools that a client runs but names only by type, because Claude knows them."""


class ToolUsage(Body):
    """The fields of all tools that a client runs."""

    input_examples: list[Any] | None = None
    allowed_callers: AllowedCallers | None = None

    def with_examples(self, description: str | None) -> str | None:
        examples = [f"Example input: {json.dumps(each, ensure_ascii=False)}" for each in self.input_examples or ()]
        return "\n".join([description or "", *examples]).lstrip("\n") if examples else description


class ClientTool(ToolUsage):
    type: Literal["custom"] | None = None
    name: ToolName
    description: Text | None = None
    input_schema: dict[str, Any] = Field(description="A JSON schema.")
    strict: StrictBool | None = Field(None, description="Reject a schema that cannot be enforced.")

    @property
    def function(self) -> Function:
        description = self.with_examples(self.description)
        return Function(name=self.name, description=description, parameters=self.input_schema, strict=self.strict)


class VersionedTool(ToolUsage):
    """A tool that Anthropic defines, such as web_search_20250305. The model is told only of bash and the text editor."""

    type: str = Field(pattern=r"^[a-z0-9_]+_[0-9]{8}$|^tool_search_tool_")
    name: ToolName | None = None
    allowed_callers: list[Text] | None = Field(None, description="Has no effect.")

    @property
    def function(self) -> Function | None:
        known = PREDEFINED.get(self.type.rpartition("_")[0])
        if known is None or self.name is None:
            return None
        description, arguments = known
        required = [name for name in ("command", "path") if name in arguments]
        schema = {"type": "object", "properties": arguments, "required": required, "additionalProperties": False}
        return Function(name=self.name, description=self.with_examples(description), parameters=schema, strict=None)


Tool = Annotated[
    Annotated[ClientTool, Tag("ClientTool")] | Annotated[VersionedTool, Tag("VersionedTool")],
    by_type(lambda kind: ClientTool if kind in ("", "custom") else VersionedTool),
]


class ChangedTool(Body):
    """A tool by its name, or with its definition."""

    type: Text
    name: Text | None = None
    definition: Tool | None = None


class ToolChange(Body):
    """A content block that offers or withdraws a tool in the course of a conversation."""

    type: Literal["tool_addition", "tool_removal"]
    tool: ChangedTool | None = None


def after_changes(tools: Sequence[Tool], changes: Iterable[ToolChange]) -> list[Tool]:
    """Return the tools that are on offer after all `changes`. Raises InvalidRequest for too many."""
    defined: dict[str | None, Tool] = {}
    withdrawn = set[str | None]()
    for change in changes:
        if change.tool is None:
            continue
        definition = change.tool.definition
        name = definition.name if definition else change.tool.name
        if change.type == "tool_removal":
            withdrawn.add(name)
            continue
        withdrawn.discard(name)
        if definition:
            defined[name] = definition
    known = [*(tool for tool in tools if tool.name not in defined), *defined.values()]
    offered = [tool for tool in known if tool.name not in withdrawn]
    if len(offered) > MAX_TOOLS:
        cause = f"tools has {len(offered)} with those in messages, but the limit is {MAX_TOOLS}"
        raise InvalidRequest(cause, "tools", "send fewer")
    return offered


class MessagesToolChoice(Body):
    type: Literal["auto", "any", "tool", "none"]
    name: ToolName | None = None
    disable_parallel_tool_use: StrictBool | None = None


def choose_tools(tools: Sequence[Tool], choice: MessagesToolChoice | None) -> ToolChoice:
    """Interpret `tool_choice`. Raises InvalidRequest if no tool that the model can call satisfies it."""
    functions = [FunctionTool(type="function", function=function) for tool in tools if (function := tool.function)]
    choice = choice or MessagesToolChoice(type="auto")
    if choice.type != "tool":
        parallel = None if choice.disable_parallel_tool_use is None else not choice.disable_parallel_tool_use
        return ToolChoice.of(functions, "required" if choice.type == "any" else choice.type, parallel)
    if choice.name is None:
        raise InvalidRequest("a choice of type tool needs a name", "tool_choice.name", "add it")
    if any(tool.name == choice.name and tool.function is None for tool in tools):
        raise InvalidRequest("a server tool cannot run here", "tool_choice.name", "name a tool with an input_schema")
    return ToolChoice.of(functions, "required", parallel=False).only([choice.name])
