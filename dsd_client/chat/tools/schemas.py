"""Chooses the schema that constrains a tool's calls: the whole schema if it is strict, else as much as can be enforced."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence

from dsd_client.chat.messages import FunctionTool, InvalidRequest
from dsd_core.errors import ErrorText, UsageError
from dsd_engine.grammar.normalize import normalize
from dsd_engine.grammar.schema import ANY_OBJECT, Schema

NO_ARGUMENTS: Schema = {"type": "object", "additionalProperties": False}
MAX_PROBES = 64
"""The maximum number of extra compilations spent on finding arguments that a call format or llguidance cannot express."""

Compile = Callable[[Mapping[str, Schema]], Awaitable[str]]
"""Returns the checked grammar of calls to these tools, or raises UsageError."""


async def constrain_tools(tools: Sequence[FunctionTool], compile_: Compile) -> tuple[str, Mapping[str, Schema]]:
    """Return the grammar, and the schema that it enforces for each tool. Raises InvalidRequest for a strict tool."""
    schemas = await asyncio.to_thread(lambda: {tool.function.name: _enforceable(tool) for tool in tools})
    try:
        return await compile_(schemas), schemas
    except UsageError:
        relaxer = _Relaxer(compile_)
    groups = _halves(tools)
    while groups:  # Bisection, because most of several hundred tools compile.
        group = groups.pop()
        try:
            await compile_({tool.function.name: schemas[tool.function.name] for tool in group})
        except UsageError as error:
            if len(group) > 1:
                groups += _halves(group)
                continue
            name = group[0].function.name
            _require_lenient(group[0], error)
            schemas[name] = await relaxer.relaxed(name, schemas[name])
    lenient = [tool.function.name for tool in tools if not tool.function.strict]
    lenient.sort(key=lambda name: len(str(schemas[name])))
    while True:
        try:
            return await compile_(schemas), schemas
        except UsageError as error:  # Together they are too large: give up the largest quarter.
            if not lenient:
                raise InvalidRequest(ErrorText.of(error), "tools") from None
        kept = len(lenient) * 3 // 4
        schemas |= dict.fromkeys(lenient[kept:], ANY_OBJECT)
        del lenient[kept:]


def _halves(tools: Sequence[FunctionTool]) -> list[Sequence[FunctionTool]]:
    """Return the non-empty halves of `tools`, the first one last."""
    return [half for half in (tools[len(tools) // 2 :], tools[: len(tools) // 2]) if half]


def _enforceable(tool: FunctionTool) -> Schema:
    try:
        schema = normalize(tool.function.parameters or {}, strict=bool(tool.function.strict))
    except UsageError as error:
        _require_lenient(tool, error)
        return ANY_OBJECT
    # Generators describe a function without parameters as an object with empty `properties`.
    lists_none = schema.get("properties") == {} and {"type", "properties", "required"}.issuperset(schema)
    return NO_ARGUMENTS if not tool.function.parameters or (lists_none and not schema.get("required")) else schema


def _require_lenient(tool: FunctionTool, error: UsageError) -> None:
    if tool.function.strict:
        raise InvalidRequest(f"the tool {tool.function.name}: {error}", "tools") from None


class _Relaxer:
    """Finds by bisection the arguments that do not compile, and keeps only their types."""

    def __init__(self, compile_: Compile) -> None:
        self._compile = compile_
        self._probes = 0

    async def relaxed(self, tool: str, schema: Schema) -> Schema:
        declared = schema.get("properties", {})
        kept = {name: {"type": value["type"]} if "type" in value else {} for name, value in declared.items()}
        if not await self._compiles(tool, {**schema, "properties": kept}):
            return ANY_OBJECT
        groups = [list(declared)]
        while groups:
            names = groups.pop()
            tried = kept | {name: declared[name] for name in names}
            if await self._compiles(tool, {**schema, "properties": tried}):
                kept = tried
            elif len(names) > 1 and self._probes < MAX_PROBES:
                groups += [names[: len(names) // 2], names[len(names) // 2 :]]
        return {**schema, "properties": kept}

    async def _compiles(self, tool: str, schema: Schema) -> bool:
        self._probes += 1
        try:
            return self._probes <= MAX_PROBES and bool(await self._compile({tool: schema}))
        except UsageError:
            return False
