"""Prepares a chat request: renders the prompt, builds the grammar and determines the output format."""

import asyncio
import hashlib
from collections import Counter, OrderedDict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from dsd_client.chat.history import REASONING, ChatHistory
from dsd_client.chat.messages import FunctionTool, InvalidRequest, Message, has_image, to_template_messages
from dsd_client.chat.old_reasoning import TokenLimits, shorten, without_old_reasoning
from dsd_client.chat.reasoning_budget import with_budget
from dsd_client.chat.reminders import is_tool_step
from dsd_client.chat.rendering import Ending
from dsd_client.chat.schema_descriptions import with_schema_descriptions
from dsd_client.chat.tools.grammar import completion_grammar, no_call_grammar
from dsd_client.chat.tools.schemas import constrain_tools
from dsd_client.processing.output.answer_reserve import keeps_reserve
from dsd_client.processing.output.output_format import OutputFormat, detect_reasoning_format, tag_ids
from dsd_client.processing.output.output_parser import OutputParser
from dsd_client.processing.output.output_structure import OutputStructure
from dsd_client.processing.reasoning_effort import BUDGET
from dsd_client.processing.surrogates import replace_surrogates
from dsd_client.processing.token_cache import TokenCache
from dsd_client.swarm.client import SwarmClient
from dsd_core.errors import ErrorText, UsageError
from dsd_engine.chat.reasoning_formats import REASONING_TAGS, ReasoningTags
from dsd_engine.chat.tool_formats import TAGGED, detect_tool_format
from dsd_engine.grammar.schema import Schema, schema_grammar

MAX_CACHED_CALL_GRAMMARS = 16
"""The number of tool lists whose grammar is kept. An agent resends its list at every step, and 300 tools take seconds."""
_call_grammars = OrderedDict[bytes, tuple[str, Mapping[str, Schema]]]()
APP_TAGS = REASONING_TAGS["<think>"]
"""The tags in which apps store the reasoning of any model."""


@dataclass(frozen=True, slots=True)
class PreparedChat:
    """A prepared chat request: prompt token ids, stop strings, output format and grammar."""

    prompt: Sequence[int]
    stop: Sequence[str]
    form: OutputFormat
    grammar: str | None
    tools: Mapping[str, Schema] = field(default_factory=dict)
    """The argument schema of each tool that may be called."""

    marks: frozenset[int] = frozenset()
    """The ids of the special tokens that the output parser needs as delimiters."""
    schema: Schema | None = None
    """The JSON schema of a completion without tool calls."""
    is_tool_step: bool = False
    dropped_messages: int = 0
    dropped_images: int = 0
    """The images that became notes, or went with their messages."""
    boundaries: tuple[int, ...] = ()
    dropped_reasoning: int = 0
    """The messages that are in the prompt without their reasoning."""
    settings: Mapping[str, int] = field(default_factory=dict)
    """See `prompt_settings`."""
    reserves_answer: bool = True

    @property
    def structure(self) -> OutputStructure:
        return OutputStructure(self.form, self.tools, self.schema, grammar=self.grammar, reserves_answer=self.reserves_answer)

    def reader(self) -> OutputParser:
        return OutputParser(self.form, self.tools)


@dataclass(frozen=True, slots=True)
class ToolChoice:
    """The tools that may be called (`tools`) and the tools that the prompt describes (`told`).

    The prompt always describes all tools, so changing `tool_choice` between turns does not invalidate the prefix cache.
    """

    tools: Sequence[FunctionTool] = ()
    told: Sequence[FunctionTool] = ()
    required: bool = False
    parallel: bool = True

    @classmethod
    def of(cls, tools: Sequence[FunctionTool], choice: str | None, parallel: bool | None = None) -> "ToolChoice":
        """Interpret `tool_choice`: "auto" (the default), "none", "required" or the name of a tool.

        A required call is a single call unless `parallel` is True, because small models never end a list of calls. Raises
        InvalidRequest for duplicate tool names or a choice that no tool satisfies.
        """
        names = Counter(tool.function.name for tool in tools)
        if twice := next((name for name, count in names.items() if count > 1), None):
            raise InvalidRequest(f"there are two tools {twice!r}", "tools", "give each a name of its own")
        if choice == "none":
            return cls(told=tools)
        if choice in (None, "auto"):
            return cls(tools, tools, parallel=parallel is not False)
        if not tools:
            raise InvalidRequest("a call is required, and there are no tools", "tool_choice", "send some")
        if choice == "required":
            return cls(tools, tools, required=True, parallel=parallel is True)
        return cls(tools, tools, required=True, parallel=False).only([choice])

    def only(self, names: Sequence[str]) -> "ToolChoice":
        """Return a copy that allows only the named tools. Raises InvalidRequest if `names` is empty or has an unknown name."""
        known = {tool.function.name: tool for tool in self.tools}
        if unknown := next((name for name in names if name not in known), None):
            raise InvalidRequest(f"there is no tool {unknown!r}", "tool_choice", "name one of the request's tools")
        if not names:
            raise InvalidRequest("no tool is allowed", "tool_choice", "name some, or choose none")
        return replace(self, tools=[known[name] for name in dict.fromkeys(names)])


async def prepare_chat(
    client: SwarmClient,
    messages: Sequence[Message],
    choice: ToolChoice,
    answer: Schema | None = None,
    template: Mapping[str, Any] | None = None,
    *,
    ending: Ending = Ending.NEW_TURN,
    limits: TokenLimits | None = None,
    context: int | None = None,
    token_cache: TokenCache | None = None,
    drops_turns: bool = True,
    ignore_eos: bool = False,
) -> PreparedChat:
    """Render and tokenize a chat request, and build its grammar. Messages in `token_cache` are not tokenized again.

    `answer` is the JSON schema of a completion without tool calls, and `template` holds extra chat template variables.
    `ignore_eos` says that no end token will be sampled.

    Old reasoning is dropped to fit `limits`, and if `drops_turns`, then old turns; see `shorten`. Raises PromptTooLong for a
    prompt of far more than `context` tokens, InvalidRequest with the field at fault, or a DsdError.
    """
    if not messages:
        raise InvalidRequest("there are no messages", "messages", "write one")
    if ending is Ending.CONTINUED:
        _require_continuable(messages[-1], is_constrained=answer is not None or choice.required)
    target = client.target
    tools = [tool.as_templates_read_it for tool in choice.told]
    has_images = any(message.has_images for message in messages)
    projector = await asyncio.to_thread(client.images.projector) if has_images else None
    images = None if projector is None else client.images
    turns = await asyncio.to_thread(to_template_messages, messages, with_images=images is not None)
    answer, variables = replace_surrogates(answer), replace_surrogates(dict(template or {}))
    turns = await asyncio.to_thread(with_schema_descriptions, turns, answer) if answer is not None else turns
    turns = await asyncio.to_thread(with_inline_reasoning_split, turns, target.tokenizer, ending)
    history = ChatHistory(target, messages=turns, tools=tools, variables=variables, ending=ending, images=images)
    history.token_cache = token_cache or history.token_cache
    try:
        if images is not None:
            await history.read_images()
        if limits is not None:
            history = await asyncio.to_thread(shorten if drops_turns else without_old_reasoning, history, limits)
        prompt, boundaries, settings = await asyncio.to_thread(_tokenize, history, context)
    except UsageError as error:
        raise InvalidRequest(ErrorText.of(error), "messages") from None
    form = await asyncio.to_thread(lambda: history.output_format)  # Detecting a format renders the template.
    form = replace(form, is_json=answer is not None)
    grammar: str | None
    schemas: Mapping[str, Schema] = {}
    own = await asyncio.to_thread(detect_tool_format, target.tokenizer) if choice.told or choice.tools else None
    calls = own.calls if own else TAGGED
    if choice.tools:
        # A model that was only told about a format muses about its tags.
        form = replace(form, calls=calls, call_ends_reasoning=own is not None)
    if ending is not Ending.CONTINUED or (form.is_thinking and BUDGET in variables):  # A switch does not end a begun thought.
        bounds = variables, target.tokenizer, target.end_tokens, target.shape.max_positions
        form = await asyncio.to_thread(with_budget, form, *bounds)
    if choice.tools:
        grammar, schemas = await _grammar_of_calls(client, form, choice, answer)
    elif answer is not None:
        grammar = await _grammar_of_answer(client, form, answer)
    elif choice.told:
        grammar = no_call_grammar(form, tag_ids(target.tokenizer), calls)
    else:
        grammar = completion_grammar(form, tag_ids(target.tokenizer)) if form.budget else None
    sent_images = sum(has_image(part) for message in messages if isinstance(message.content, list) for part in message.content)
    marks, dropped = form.marks(target.tokenizer), (len(turns) - len(history.messages), sent_images - history.image_count)
    reserves_answer = keeps_reserve(variables, ignore_eos=ignore_eos)
    return PreparedChat(
        prompt, history.stop, form, grammar, schemas, marks, answer, is_tool_step(turns), *dropped, boundaries,
        dropped_reasoning=history.dropped_reasoning, settings=settings, reserves_answer=reserves_answer,
    )  # fmt: skip


def _tokenize(history: ChatHistory, context: int | None) -> tuple[list[int], tuple[int, ...], Mapping[str, int]]:
    prompt = history.whole_prompt(context)
    return prompt, history.boundaries(prompt), history.settings


def _require_continuable(last: Message, *, is_constrained: bool) -> None:
    param = "continue_final_message"
    if last.role != "assistant" or last.tool_calls:
        raise InvalidRequest(f"{param} needs an assistant's text as the last message", param, "end with one")
    if is_constrained:
        raise InvalidRequest("a message cannot be continued under a schema or a required call", param, "leave out one of them")


async def _grammar_of_answer(client: SwarmClient, form: OutputFormat, answer: Schema) -> str:
    try:
        if form.is_plain or (form.is_closed and not form.text):
            grammar = await asyncio.to_thread(schema_grammar, answer)
        else:
            grammar = await asyncio.to_thread(completion_grammar, form, tag_ids(client.target.tokenizer), answer=answer)
        await client.compile_constraint(grammar=grammar)
    except UsageError as error:
        raise InvalidRequest(ErrorText.of(error), "response_format") from None
    return grammar


async def _grammar_of_calls(
    client: SwarmClient, form: OutputFormat, choice: ToolChoice, answer: Schema | None
) -> tuple[str, Mapping[str, Schema]]:
    """Return the grammar, and the schema that it enforces for each tool."""
    vocabulary = tag_ids(client.target.tokenizer)

    async def grammar(schemas: Mapping[str, Schema]) -> str:
        text = await asyncio.to_thread(
            completion_grammar,
            form,
            vocabulary,
            tools=schemas,
            required=choice.required,
            parallel=choice.parallel,
            answer=answer,
        )
        await client.compile_constraint(grammar=text)
        return text

    inputs = (client.target.shape.manifest_hash, vocabulary, form, choice.tools, choice.required, choice.parallel, answer)
    key = await asyncio.to_thread(lambda: hashlib.sha256(repr(inputs).encode()).digest())
    if cached := _call_grammars.pop(key, None):
        _call_grammars[key] = cached
        return cached
    if answer is not None:  # First, so that no tool is blamed for a fault of this schema.
        await _grammar_of_answer(client, replace(form, calls=None), answer)
    _call_grammars[key] = built = await constrain_tools(choice.tools, grammar)
    if len(_call_grammars) > MAX_CACHED_CALL_GRAMMARS:
        _call_grammars.popitem(last=False)
    return built


def with_inline_reasoning_split(messages: Sequence[dict[str, Any]], tokenizer: Any, ending: Ending) -> list[dict[str, Any]]:
    """Move the reasoning of earlier answers out of their content, where some apps keep it.

    To a model without reasoning tags a block is text, and a continued message stays as it is.
    """
    tags = detect_reasoning_format(tokenizer).thoughts
    if tags is None:
        return list(messages)
    earlier = len(messages) - (ending is Ending.CONTINUED)
    return [*(split_inline_reasoning(message, tags) for message in messages[:earlier]), *messages[earlier:]]


def split_inline_reasoning(message: Mapping[str, Any], own_tags: ReasoningTags) -> dict[str, Any]:
    """Return a template's message with a closed block at the start of an assistant's content moved to its reasoning."""
    if message["role"] != "assistant":
        return dict(message)
    for tags in (own_tags, APP_TAGS):
        opens, content = tags.opens.strip(), message["content"].lstrip()
        if content.startswith(opens) and tags.closes in content:
            thought, _, rest = content.removeprefix(opens).partition(tags.closes)
            content = rest.lstrip("\n").removeprefix(tags.content).removesuffix(tags.content_closes)
            thoughts = dict.fromkeys(filter(None, (message.get(REASONING, "").strip(), thought.strip())))
            return {**message, "content": content, **({REASONING: "\n".join(thoughts)} if thoughts else {})}
    return dict(message)
