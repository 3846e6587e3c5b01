"""The request bodies of Ollama's API, and their translation to the internal request."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Annotated, Any, Literal, get_args

from pydantic import Field, StrictBool, WithJsonSchema, model_validator

from dsd_client.chat.messages import Body, FunctionTool, InvalidRequest, Message, Role, Text
from dsd_client.chat.rendering import Ending
from dsd_client.chat.request import ToolChoice
from dsd_client.gateway.ollama.options import DEFAULT_PENALTY_WINDOW, Options
from dsd_client.gateway.ollama.templates import OWN_TEMPLATE, render_template
from dsd_client.gateway.protocol.extension import DsdOptions, overrides
from dsd_client.gateway.protocol.inference import (
    MAX_TOOLS,
    Chat,
    InferenceRequest,
    Infill,
    RawPrompts,
)
from dsd_client.processing.reasoning_effort import reasoning_variables
from dsd_core.speculation.frames import MAX_TOP_COUNT
from dsd_engine.grammar.schema import ANY_OBJECT

UNLOAD = (0, "0", "0s", "0m", "0h")
"""The values of `keep_alive` that ask for an unload."""
ROLES = get_args(Role)
MAX_TEMPLATE_CHARACTERS = 1 << 16
"""The longest template of a request. Those of published models have a few thousand characters."""


class ModelRequest(Body):
    model: Text | None = Field(None, description="Defaults to the served model.")

    @model_validator(mode="before")
    @classmethod
    def _ignore_case(cls, body: Any) -> Any:
        return _with_lower_case_names(body) if isinstance(body, dict) else body


class ShowRequest(ModelRequest):
    """A model's name. A stored model's `vision`, `thinking` and `insert` are known only if it was described while served."""

    name: Text | None = Field(None, description="The earlier name of `model`.")


class PullRequest(ShowRequest):
    stream: StrictBool | None = Field(None, description="Defaults to true.")


class EmbedRequest(ModelRequest):
    input: Text | Annotated[list[Text], Field(fail_fast=True)] | None = None
    truncate: StrictBool | None = Field(None, description="Defaults to true, which drops the end of a text that is too long.")
    dimensions: int | None = Field(None, description="Has no effect unless it is from 1 to the model's width.")


class SingleEmbedRequest(ModelRequest):
    prompt: Text | None = None


class GenerationFields(ModelRequest):
    """The fields that /api/chat and /api/generate share."""

    stream: StrictBool | None = Field(None, description="Defaults to true.")
    format: Literal["", "json"] | dict[str, Any] | None = Field(None, description="Any JSON object, or one of this schema.")
    think: StrictBool | Literal["minimal", "low", "medium", "high", "xhigh", "max"] | None = None
    options: Options | None = None
    keep_alive: float | Text | None = Field(None, description="Has no effect: the swarm keeps its model loaded.")
    truncate: StrictBool | None = Field(None, description="Defaults to true, which drops old turns that do not fit.")
    shift: StrictBool | None = Field(None, description="False forbids cutting `context`, or the text around an infill.")
    logprobs: StrictBool | None = None
    top_logprobs: int | None = Field(None, ge=0, le=MAX_TOP_COUNT)
    dsd: DsdOptions | None = Field(None, description="Extension.")

    @property
    def is_stream(self) -> bool:
        return self.stream is not False

    @property
    def asks_to_unload(self) -> bool:
        return self.keep_alive in UNLOAD

    def _chat(self, messages: Sequence[Message], tools: ToolChoice, ending: Ending = Ending.NEW_TURN) -> Chat:
        effort = self.think if isinstance(self.think, str) else None
        variables = reasoning_variables(None if self.think is None else bool(self.think), effort)
        return Chat(messages, tools, variables, ending, "disabled" if self.truncate is False else "auto")

    def _inference(self, prompt: Chat | RawPrompts | Infill, default_limit: int, names: Mapping[str, str]) -> InferenceRequest:
        options = self.options or Options.model_validate({})
        limit = default_limit if options.num_predict is None else int(options.num_predict)
        return InferenceRequest(
            prompt,
            model=self.model,
            max_tokens=limit if limit > 0 else -1,
            sampling=options.sampling,
            stop=tuple(filter(None, options.stop or ())),
            schema=self.format if isinstance(self.format, dict) else ANY_OBJECT if self.format else None,
            logprobs=(self.top_logprobs or 0) if self.logprobs else None,
            overrides=overrides(options, self.dsd),
            fills_context=self.truncate is not False,
            default_penalty_window=DEFAULT_PENALTY_WINDOW,
            field_names={"response_format": "format", "reasoning": "think", **names},
        )


class OllamaMessage(Message):
    """A message as Ollama has it. Its `images` are a list of files in base64."""

    role: Annotated[Role, WithJsonSchema({"type": "string"})] = Field("user", description="An unknown role counts as user.")
    thinking: Text | None = None
    tool_name: Text | None = Field(None, description="The tool whose result this is.")

    @model_validator(mode="before")
    @classmethod
    def _fill_in(cls, message: Any) -> Any:
        """Ollama's clients leave an empty content out, and Ollama takes any role in any case."""
        if not isinstance(message, dict):
            return message
        message = _with_lower_case_names(message)
        role = "" if message.get("role") is None else message["role"]
        if isinstance(role, str):
            message = {**message, "role": role.lower() if role.lower() in ROLES else "user"}
        thinking = message.get("thinking")
        return {"content": "", **({"reasoning_content": thinking} if isinstance(thinking, str) else {}), **message}


class OllamaTool(FunctionTool):
    type: Any = Field(None, description="Has no effect. Typed clients send an empty one.")


class OllamaChatRequest(GenerationFields):
    """A chat. A tool call that the token limit cuts off is dropped.

    `truncate: false` refuses an input that does not fit. `shift: false` still lets a chat drop its old turns.
    """

    messages: list[OllamaMessage] | None = Field(None, description="Without any, the model is only loaded.")
    tools: Annotated[list[OllamaTool], Field(max_length=MAX_TOOLS)] | None = None

    @property
    def is_empty(self) -> bool:
        return not self.messages

    def as_inference(self, default_limit: int) -> InferenceRequest:
        """Return the internal request. A last message from the assistant is continued, unless there is a `format`."""
        messages = _with_call_ids(self.messages or ())
        is_prefilled = messages[-1].role == "assistant" and not messages[-1].tool_calls
        if is_prefilled and not messages[-1].text and len(messages) > 1:  # Apps send the empty bubble of the answer.
            messages, is_prefilled = messages[:-1], False
        ending = Ending.CONTINUED if is_prefilled and not self.format else Ending.NEW_TURN
        tools = {tool.function.name: tool for tool in self.tools or ()}  # Two plugins of an app may offer the same tool.
        chat = self._chat(messages, ToolChoice.of(list(tools.values()), "auto"), ending)
        return self._inference(chat, default_limit, {"continue_final_message": "messages"})


class GenerateRequest(GenerationFields):
    """A completion of one prompt. A request without input only switches the swarm to its model, and wakes no node.

    `template` may use only `.System`, `.Prompt`, `.Suffix`, `.Response`, `if` and `else`. Unless `truncate` or `shift` is
    false, a `context` that does not fit loses its middle, and an infill the text far from the cursor.
    """

    prompt: Text | None = Field(None, description="Without one, the model is only loaded.")
    suffix: Text | None = Field(None, description="The text after the completion, for models with fill-in-the-middle tokens.")
    system: Text | None = None
    images: list[Text] | None = Field(None, description="Files in base64.")
    raw: StrictBool | None = Field(None, description="Complete the prompt as it is, without the chat template.")
    template: Annotated[Text, Field(max_length=MAX_TEMPLATE_CHARACTERS)] | None = Field(None, description="A Go template.")
    context: Annotated[list[int], Field(fail_fast=True)] | None = Field(None, description="That of the previous response.")

    @property
    def is_empty(self) -> bool:
        return not (self.prompt or self.suffix or self.images)

    def as_inference(self, default_limit: int) -> InferenceRequest:
        """Return the internal request. Raises InvalidRequest for contradictory fields."""
        if self.raw and (field := next((name for name in ("system", "context") if getattr(self, name)), None)):
            raise InvalidRequest("it needs the chat template, which `raw` bypasses", field, "leave one out")
        prompt = self._prompt()
        if self.images and not isinstance(prompt, Chat):
            raise InvalidRequest("they need the chat template, not `raw`, `suffix` or `template`", "images", "leave one out")
        request = self._inference(prompt, default_limit, {"messages": "prompt"})
        may_cut = request.fills_context and self.shift is not False
        return replace(request, preceding_tokens=self.context or (), fills_context=may_cut)

    def _prompt(self) -> Chat | RawPrompts | Infill:
        prompt = self.prompt or ""
        if self.template and not self.template.startswith(OWN_TEMPLATE):
            if self.raw:
                raise InvalidRequest("`raw` bypasses every template", "template", "leave one out")
            values = {".Prompt": prompt, ".System": self.system or "", ".Suffix": self.suffix or ""}
            return RawPrompts([render_template(self.template, values)])
        if self.suffix:
            return Infill([prompt], self.suffix)
        if self.raw:
            return RawPrompts([prompt])
        turns = [{"role": "system", "content": self.system}] if self.system else []
        messages = map(Message.model_validate, [*turns, {"role": "user", "content": prompt, "images": self.images}])
        chat = self._chat(list(messages), ToolChoice())
        # An editor sends an empty suffix at the end of a file. Ollama's Go client sends one with every question, and a system.
        is_question = self.system is not None or self.images or self.context or self.format or self.think
        return Infill([prompt], "", fallback=chat) if self.suffix == "" and not is_question else chat


def _with_lower_case_names(fields: dict[str, Any]) -> dict[str, Any]:
    """Ollama reads `Prompt` as `prompt`, and programs in C# and Go write the former unless they are told otherwise."""
    return {name.lower(): value for name, value in fields.items()}


def _with_call_ids(messages: Sequence[OllamaMessage]) -> list[Message]:
    """Give each call an id, and each result that of the first unanswered call of its tool. Ollama pairs them by name."""
    converted: list[Message] = []
    unanswered: dict[str, str] = {}  # The tool of each call in the latest turn, by the call's id.
    for place, message in enumerate(messages):
        if message.tool_calls:
            numbered = enumerate(message.tool_calls)
            calls = [call if call.id else call.model_copy(update={"id": f"call_{place}_{index}"}) for index, call in numbered]
            unanswered = {call.id: call.function.name for call in calls if call.id}
            message = message.model_copy(update={"tool_calls": calls})
        elif message.is_result:
            named = (call_id for call_id, tool in unanswered.items() if tool == (message.tool_name or message.name))
            call_id = message.tool_call_id or next(named, None) or next(iter(unanswered), "")
            unanswered.pop(call_id, None)
            message = message.model_copy(update={"tool_call_id": call_id})
        converted.append(message)
    return converted
