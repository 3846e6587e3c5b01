"""The tools of /v1/responses. Functions, custom tools and namespaces all reach the model as functions."""

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Literal

from pydantic import Field, StrictBool, Tag

from dsd_client.chat.messages import CUSTOM_INPUT, Body, Function, FunctionTool, InvalidRequest, Text, ToolName, by_type
from dsd_client.chat.request import ToolChoice
from dsd_client.gateway.protocol.inference import MAX_TOOLS
from dsd_client.gateway.protocol.unsupported import AllowedCallers

MAX_NAME_LENGTH = 128
"""The maximum length of a `ToolName`."""


class FlatTool(Body):
    type: Literal["function"]
    name: ToolName
    description: Text | None = None
    parameters: dict[str, Any] | None = Field(None, description="A JSON schema.")
    strict: StrictBool | None = Field(None, description="Reject a schema that cannot be enforced.")
    allowed_callers: AllowedCallers | None = Field(None, exclude=True)

    @property
    def function(self) -> Function:
        return Function(name=self.name, description=self.description, parameters=self.parameters, strict=self.strict)


class CustomFormat(Body):
    type: Literal["text", "grammar"]
    syntax: Literal["lark", "regex"] | None = None
    definition: Text | None = None


class CustomTool(Body):
    """A tool that takes one text. A regex constrains the text; a Lark grammar is only shown to the model."""

    type: Literal["custom"]
    name: ToolName
    description: Text | None = None
    format: CustomFormat | None = None
    allowed_callers: AllowedCallers | None = Field(None, exclude=True)

    @property
    def function(self) -> Function:
        text = {"type": "string", "description": "The tool's whole input, as plain text."}
        if self.format and self.format.definition and self.format.syntax == "regex":
            text["pattern"] = f"^(?:{self.format.definition})$"
        elif self.format and self.format.definition:
            text["description"] += f" It must follow this Lark grammar:\n{self.format.definition}"
        members = {CUSTOM_INPUT: text}
        schema = {"type": "object", "properties": members, "required": list(members), "additionalProperties": False}
        return Function(name=self.name, description=self.description, parameters=schema, strict=None)


CallableTool = Annotated[
    Annotated[FlatTool, Tag("FlatTool")] | Annotated[CustomTool, Tag("CustomTool")],
    by_type(lambda kind: CustomTool if kind == "custom" else FlatTool),
]


class Namespace(Body):
    type: Literal["namespace"]
    name: ToolName
    description: Text | None = None
    tools: Annotated[list[CallableTool], Field(max_length=MAX_TOOLS)]


class HostedTool(Body):
    """A tool that OpenAI runs or defines, such as web_search. The model is not told of it."""

    type: Text = Field(json_schema_extra={"not": {"enum": ["function", "custom", "namespace"]}})


_TOOLS: dict[str, type[Body]] = {"function": FlatTool, "custom": CustomTool, "namespace": Namespace}
Tool = Annotated[
    Annotated[FlatTool, Tag("FlatTool")]
    | Annotated[CustomTool, Tag("CustomTool")]
    | Annotated[Namespace, Tag("Namespace")]
    | Annotated[HostedTool, Tag("HostedTool")],
    by_type(lambda kind: _TOOLS.get(kind, HostedTool)),
]


class FlatNamedTool(Body):
    """Names one tool, or all of a namespace. A hosted tool has only a type."""

    type: Text = Field(json_schema_extra={"not": {"const": "allowed_tools"}})
    name: ToolName | None = None
    namespace: ToolName | None = None


class FlatAllowedTools(Body):
    type: Literal["allowed_tools"]
    mode: Literal["auto", "required"]
    tools: Annotated[list[FlatNamedTool], Field(max_length=MAX_TOOLS)]


NamedChoice = Annotated[
    Annotated[FlatNamedTool, Tag("FlatNamedTool")] | Annotated[FlatAllowedTools, Tag("FlatAllowedTools")],
    by_type(lambda kind: FlatAllowedTools if kind == "allowed_tools" else FlatNamedTool),
]


@dataclass(frozen=True, slots=True)
class DeclaredTool:
    """A tool as the request names it, and the function that the model sees."""

    name: str
    namespace: str | None
    is_custom: bool
    function: Function


def function_name(name: str, namespace: str | None) -> str:
    """Return the name by which the model calls a tool. It depends on nothing else, so that prompts stay cacheable."""
    whole = f"{namespace.removesuffix('__')}__{name}" if namespace else name
    if not namespace or len(whole) <= MAX_NAME_LENGTH:
        return whole
    return f"{hashlib.sha256(whole.encode()).hexdigest()[:8]}{whole[8 - MAX_NAME_LENGTH :]}"


def declared_tools(tools: Sequence[Tool]) -> Iterator[DeclaredTool]:
    """Yield the tools that the model can call. A namespace's description goes in front of its first tool's."""
    for tool in tools:
        if isinstance(tool, FlatTool | CustomTool):
            yield DeclaredTool(tool.name, None, isinstance(tool, CustomTool), tool.function)
        elif isinstance(tool, Namespace):
            for place, member in enumerate(tool.tools):
                description = "\n\n".join(filter(None, [None if place else tool.description, member.description]))
                changed = {"name": function_name(member.name, tool.name), "description": description or None}
                function = member.function.model_copy(update=changed)
                yield DeclaredTool(member.name, tool.name, isinstance(member, CustomTool), function)


def choose_tools(
    declared: Sequence[DeclaredTool], choice: str | FlatNamedTool | FlatAllowedTools | None, parallel: bool | None
) -> ToolChoice:
    """Interpret `tool_choice`. Raises InvalidRequest for too many tools, or if the choice demands a hosted one."""
    if len(declared) > MAX_TOOLS:
        cause = f"tools has {len(declared)} with those in namespaces, but the limit is {MAX_TOOLS}"
        raise InvalidRequest(cause, "tools", "send fewer")
    tools = [FunctionTool(type="function", function=tool.function) for tool in declared]
    match choice:
        case FlatNamedTool():
            mode, named = "required", [choice]
        case FlatAllowedTools():
            mode, named = choice.mode, choice.tools
        case _:
            return ToolChoice.of(tools, choice, parallel)
    names = [name for one in named for name in _function_names(one, declared)]
    if named and not names:
        if mode == "auto":
            return ToolChoice.of(tools, "none")
        raise InvalidRequest("tool_choice demands a hosted tool, which cannot run here", "tool_choice", "name a function")
    return ToolChoice.of(tools, mode, parallel and isinstance(choice, FlatAllowedTools)).only(names)


def _function_names(named: FlatNamedTool, declared: Sequence[DeclaredTool]) -> list[str]:
    """Return the functions that `named` stands for: none for a hosted tool, and an unknown name as it is."""
    if named.type not in _TOOLS:
        return []
    if named.type == "namespace":
        found = [tool for tool in declared if tool.namespace == named.name]
    else:
        same_name = [tool for tool in declared if tool.name == named.name]
        found = [tool for tool in same_name if tool.namespace == named.namespace] or ([] if named.namespace else same_name)
    return [tool.function.name for tool in found] or [named.name or ""]
