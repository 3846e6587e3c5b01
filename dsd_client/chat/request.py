"""Prepares a chat request: renders the prompt, builds the grammar and determines the output format."""

import asyncio
import hashlib
from collections import Counter, OrderedDict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from dsd_client.chat.history import REASONING, ChatHistory
from dsd_client.chat.messages import FunctionTool, InvalidRequest, Message, has_image, to_template_messages
from dsd_client.chat.old_reasoning import TokenLimits, shorten, without_old_reasoning
from dsd_client.chat.reasoning_budget import with_budget
from dsd_client.chat.reminders import is_tool_step
from dsd_client.chat.rendering import Ending
from dsd_client.chat.schema_descriptions import with_schema_descriptions
from dsd_client.chat.tools.grammar import completion_grammar, no_call_grammar
from dsd_client.chat.tools.schemas import constrain_tools
from dsd_client.chat.truncation import truncated_length
from dsd_client.processing.output.answer_reserve import keeps_reserve
from dsd_client.processing.output.output_format import OutputFormat, detect_reasoning_format, tag_ids
from dsd_client.processing.output.output_parser import OutputParser
from dsd_client.processing.output.output_structure import OutputStructure
from dsd_client.processing.reasoning_effort import BUDGET
from dsd_client.processing.surrogates import replace_surrogates
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.conversation_options import ConversationOptions
from dsd_core.errors import ErrorText, UsageError
from dsd_engine.chat.reasoning_formats import REASONING_TAGS, ReasoningTags
from dsd_engine.chat.tool_formats import TAGGED, detect_tool_format
from dsd_engine.grammar.schema import Schema, schema_grammar

MAX_CACHED_CALL_GRAMMARS = 16
"""The number of tool lists whose grammar is kept. An agent resends its list at every step, and 300 tools take seconds."""
_call_grammars = OrderedDict[bytes, tuple[str, Mapping[str, Schema]]]()
APP_TAGS = REASONING_TAGS["<think>"]
"""The tags in which apps store the reasoning of any model."""

Truncation = Literal["auto", "reasoning", "disabled"]
"""The way to fit a chat into the context: drop old reasoning and then old turns, only old reasoning, or nothing."""


@dataclass(frozen=True, slots=True)
class PreparedPrompt:
    """A prompt's token ids, and all that follows from its rendering. A raw prompt has the defaults."""

    prompt: Sequence[int]
    structure: OutputStructure = field(default_factory=OutputStructure)
    stop: Sequence[str] = ()
    marks: frozenset[int] = frozenset()
    """The ids of the special tokens that the output parser needs as delimiters."""
    settings: Mapping[str, int] = field(default_factory=dict)
    """The `prompt_settings` of the template variables."""
    is_tool_step: bool = False
    boundaries: tuple[int, ...] = ()
    dropped: Counter[str] = field(default_factory=Counter)
    """The numbers of `messages` and `images` that the prompt lacks, and of messages that are in it without `reasoning`."""
    history: ChatHistory | None = None
    """A copy of the request's `ChatHistory`, if it had one, as it was fitted. Its `boundaries` are then left to the session."""

    @property
    def grammar(self) -> str | None:
        return self.structure.grammar

    def parser(self) -> OutputParser:
        """Return a new parser that splits one completion into reasoning, content and tool calls."""
        return OutputParser(self.structure.form, self.structure.tools)

    def with_options(self, options: ConversationOptions) -> ConversationOptions:
        """Return a caller's options together with the prompt's. The caller's grammar and boundaries come first."""
        return {
            **options,
            "grammar": options.get("grammar") or self.grammar,
            "boundaries": options.get("boundaries") or self.boundaries,
            "is_tool_step": self.is_tool_step,
        }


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


@dataclass(frozen=True, slots=True)
class ChatRequest:
    """A chat to be answered."""

    messages: Sequence[Message] | ChatHistory
    """The messages, or a history that has just made its `prompt`. That has its own variables, and keeps its earlier tokens."""
    tools: ToolChoice = field(default_factory=ToolChoice)
    schema: Schema | None = None
    """The JSON schema of a completion without tool calls."""
    template: Mapping[str, Any] = field(default_factory=dict)
    """Extra chat template variables."""
    ending: Ending = Ending.NEW_TURN
    truncation: Truncation = "disabled"
    fills_context: bool = False
    """Whether the prompt may take the completion's reserve; see `truncate`."""
    ignore_eos: bool = False
    """Whether no end token will be sampled."""


async def prepare_chat(
    client: SwarmClient, request: ChatRequest, *, max_new_tokens: int | None = None, caller: str = "",
    allow_oversized: bool = False,
) -> PreparedPrompt:  # fmt: skip
    """Render a chat, fit it and `max_new_tokens` into the context, tokenize it, and build its grammar.

    Messages in the `caller`'s token cache are not tokenized again. Raises InvalidRequest with the field at fault, or a
    DsdError. Unless `allow_oversized`, a prompt far beyond the context raises PromptTooLong before all of it is tokenized.
    """
    if isinstance(request.messages, ChatHistory):
        history = await _fit_history(client, request.messages, request, max_new_tokens)
        prepared = PreparedPrompt(history.last_prompt, history=history)
    else:
        whole = await _history_of(client, request.messages, request, caller)
        history, prepared = await _fit_messages(client, whole, request, max_new_tokens, allow_oversized=allow_oversized)
        prepared.dropped["images"] = _count_images(request.messages) - history.image_count
    # Both render the template. They share one trip to a thread, since every trip adds to TTFT.
    form, settings = await asyncio.to_thread(lambda: (_output_format(history, request), history.settings))
    structure = await _output_structure(client, form, history, request)
    marks = form.marks(client.target.tokenizer)
    return replace(prepared, structure=structure, stop=history.stop, marks=marks, settings=settings)


async def _history_of(client: SwarmClient, messages: Sequence[Message], request: ChatRequest, caller: str) -> ChatHistory:
    """Return the messages as the chat template reads them."""
    if not messages:
        raise InvalidRequest("there are no messages", "messages", "write one")
    if request.ending is Ending.CONTINUED:
        _require_continuable(messages[-1], is_constrained=request.schema is not None or request.tools.required)
    has_images = any(message.has_images for message in messages)
    projector = await asyncio.to_thread(client.images.projector) if has_images else None
    images = None if projector is None else client.images
    turns = await asyncio.to_thread(to_template_messages, messages, with_images=images is not None)
    if request.schema is not None:
        turns = await asyncio.to_thread(with_schema_descriptions, turns, replace_surrogates(request.schema))
    turns = await asyncio.to_thread(with_inline_reasoning_split, turns, client.target.tokenizer, request.ending)
    return ChatHistory(
        client.target,
        messages=turns,
        tools=[tool.as_templates_read_it for tool in request.tools.told],
        variables=replace_surrogates(dict(request.template)),
        ending=request.ending,
        images=images,
        token_cache=client.token_cache(caller),
    )


async def _fit(client: SwarmClient, history: ChatHistory, request: ChatRequest, max_new_tokens: int | None) -> ChatHistory:
    """Return `history` itself, or a copy without what the request's `truncation` drops."""
    if request.truncation == "disabled" or (request.truncation == "reasoning" and not history.has_reasoning):
        return history
    context = await client.context_length()  # This may take a round trip.
    limits = TokenLimits(context, truncated_length(context, max_new_tokens), max_new_tokens, request.fills_context)
    return await asyncio.to_thread(shorten if request.truncation == "auto" else without_old_reasoning, history, limits)


async def _fit_history(client: SwarmClient, history: ChatHistory, request: ChatRequest, limit: int | None) -> ChatHistory:
    """Return a fitted copy, since a thread may go on after a cancellation. Its tokens stay unless something is dropped."""
    copy = replace(history)
    fitted = await _fit(client, copy, request, limit)
    if fitted is not copy:
        await asyncio.to_thread(fitted.shorter_prompt, fitted.dropped, fitted.reasoning_from)
    return fitted


async def _fit_messages(
    client: SwarmClient, whole: ChatHistory, request: ChatRequest, limit: int | None, *, allow_oversized: bool
) -> tuple[ChatHistory, PreparedPrompt]:
    """Return the fitted history and its prompt, which is tokenized from the start."""
    # Without truncation, a prompt is counted up to the model's own context, so that a refusal can name a setting that fits.
    counted_up_to = await client.context_length() if request.truncation == "auto" else client.target.shape.max_positions
    try:
        if whole.images is not None:
            await whole.read_images()
        history = await _fit(client, whole, request, limit)
        prompt = await asyncio.to_thread(history.whole_prompt, None if allow_oversized else counted_up_to)
        boundaries = await asyncio.to_thread(history.boundaries, prompt)
    except UsageError as error:
        raise InvalidRequest(ErrorText.of(error), "messages") from None
    dropped = Counter(messages=len(whole.messages) - len(history.messages), images=0, reasoning=history.dropped_reasoning)
    return history, PreparedPrompt(prompt, is_tool_step=is_tool_step(whole.messages), boundaries=boundaries, dropped=dropped)


def _count_images(messages: Sequence[Message]) -> int:
    return sum(has_image(part) for message in messages if isinstance(message.content, list) for part in message.content)


def _output_format(history: ChatHistory, request: ChatRequest) -> OutputFormat:
    """Return the format of the completion of `history`'s last prompt."""
    target, variables = history.target, history.variables
    form = replace(history.output_format, is_json=request.schema is not None)
    if request.tools.tools:
        own = detect_tool_format(target.tokenizer)
        # A model that was only told about a format muses about its tags.
        form = replace(form, calls=own.calls if own else TAGGED, call_ends_reasoning=own is not None)
    if history.ending is Ending.CONTINUED and not (form.is_thinking and BUDGET in variables):
        return form  # A switch does not end a begun thought.
    return with_budget(form, variables, target.tokenizer, target.end_tokens, target.shape.max_positions)


async def _output_structure(
    client: SwarmClient, form: OutputFormat, history: ChatHistory, request: ChatRequest
) -> OutputStructure:
    """Return `form` together with the grammar that enforces it."""
    target, choice = client.target, request.tools
    answer = replace_surrogates(request.schema)
    grammar: str | None
    schemas: Mapping[str, Schema] = {}
    if choice.tools:
        grammar, schemas = await _grammar_of_calls(client, form, choice, answer)
    elif answer is not None:
        grammar = await _grammar_of_answer(client, form, answer)
    elif choice.told:
        own = await asyncio.to_thread(detect_tool_format, target.tokenizer)
        grammar = no_call_grammar(form, tag_ids(target.tokenizer), own.calls if own else TAGGED)
    else:
        grammar = completion_grammar(form, tag_ids(target.tokenizer)) if form.budget else None
    reserves_answer = keeps_reserve(history.variables, ignore_eos=request.ignore_eos)
    return OutputStructure(form, schemas, answer, grammar=grammar, reserves_answer=reserves_answer)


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
