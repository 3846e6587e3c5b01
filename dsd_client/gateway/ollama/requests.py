"""The request bodies of Ollama's API, and their translation to the internal request."""

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal

from pydantic import Field, StrictBool, model_validator

from dsd_client.chat.messages import Body, FunctionTool, InvalidRequest, Message, Text
from dsd_client.chat.rendering import Ending
from dsd_client.chat.request import ToolChoice
from dsd_client.gateway.protocol.inference import (
    MAX_STOPS,
    MAX_TOOLS,
    Chat,
    InferenceRequest,
    Infill,
    RawPrompts,
    reasoning_variables,
)
from dsd_client.gateway.protocol.unsupported import refused
from dsd_core.decoding.frames import MAX_TOP_COUNT
from dsd_core.grammar.schema import ANY_OBJECT

UNLOAD = (0, "0", "0s", "0m", "0h")
"""The values of `keep_alive` that ask for an unload."""


class Options(Body):
    """The sampling options. Those that say how to load a model, such as `num_ctx`, are up to the nodes, and are ignored."""

    num_predict: int | None = Field(None, le=2**31 - 1, description="Maximum number of tokens to generate; below 1, no limit.")
    temperature: float | None = Field(None, ge=0, le=2)
    top_k: int | None = Field(None, le=2**31 - 1)
    top_p: float | None = Field(None, ge=0, le=1)
    min_p: float | None = Field(None, ge=0, le=1)
    repeat_penalty: float | None = Field(None, ge=0.01, le=100)
    repeat_last_n: int | None = Field(None, description="0 switches the penalties off. Otherwise they cover the whole context.")
    presence_penalty: float | None = Field(None, ge=-2, le=2)
    frequency_penalty: float | None = Field(None, ge=-2, le=2)
    seed: int | None = Field(None, le=2**64 - 1, description="A negative one draws a random seed.")
    stop: Annotated[list[Text], Field(max_length=MAX_STOPS)] | None = None

    @model_validator(mode="before")
    @classmethod
    def _refuse_other_samplers(cls, options: Any) -> Any:
        return refused({"mirostat": (0,), "typical_p": (0, 1), "tfs_z": (0, 1)}, options, "options.")

    @property
    def sampling(self) -> dict[str, Any]:
        given = self.model_dump(include={"temperature", "top_p", "min_p", "presence_penalty", "frequency_penalty"})
        given |= {"repetition_penalty": self.repeat_penalty, "top_k": self.top_k and max(0, self.top_k)}
        sampling = {name: value for name, value in given.items() if value is not None}
        if self.repeat_last_n == 0:
            sampling |= {"repetition_penalty": 1.0, "presence_penalty": 0.0, "frequency_penalty": 0.0}
        if self.seed is not None:
            sampling["seed"] = self.seed if self.seed >= 0 else None
        return sampling


class ModelRequest(Body):
    model: Text | None = Field(None, description="Defaults to the served model.")


class ShowRequest(ModelRequest):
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
    logprobs: StrictBool | None = None
    top_logprobs: int | None = Field(None, ge=0, le=MAX_TOP_COUNT)

    @property
    def is_stream(self) -> bool:
        return self.stream is not False

    @property
    def asks_to_unload(self) -> bool:
        return self.keep_alive in UNLOAD

    def _chat(self, messages: Sequence[Message], tools: ToolChoice, ending: Ending = Ending.NEW_TURN) -> Chat:
        effort = self.think if isinstance(self.think, str) else None
        variables = reasoning_variables(None if self.think is None else bool(self.think), effort)
        return Chat(messages, tools, variables, ending, truncate=self.truncate is not False)

    def _inference(self, prompt: Chat | RawPrompts | Infill, default_limit: int, names: Mapping[str, str]) -> InferenceRequest:
        options = self.options or Options.model_validate({})
        limit = default_limit if options.num_predict is None else options.num_predict
        return InferenceRequest(
            prompt,
            model=self.model,
            max_tokens=limit if limit > 0 else -1,
            sampling=options.sampling,
            stop=tuple(filter(None, options.stop or ())),
            schema=self.format if isinstance(self.format, dict) else ANY_OBJECT if self.format else None,
            logprobs=(self.top_logprobs or 0) if self.logprobs else None,
            field_names={"response_format": "format", "reasoning": "think", **names},
        )


class OllamaMessage(Message):
    """A message as Ollama has it. Its `images` are a list of files in base64."""

    thinking: Text | None = None
    tool_name: Text | None = Field(None, description="The tool whose result this is.")

    @model_validator(mode="before")
    @classmethod
    def _fill_in(cls, message: Any) -> Any:
        """Ollama's clients leave an empty content out."""
        if not isinstance(message, dict):
            return message
        thinking = message.get("thinking")
        return {"content": "", **({"reasoning_content": thinking} if isinstance(thinking, str) else {}), **message}


class OllamaTool(FunctionTool):
    type: Literal["function"] = "function"


class OllamaChatRequest(GenerationFields):
    messages: list[OllamaMessage] | None = Field(None, description="Without any, the model is only loaded.")
    tools: Annotated[list[OllamaTool], Field(max_length=MAX_TOOLS)] | None = None

    @property
    def is_empty(self) -> bool:
        return not self.messages

    def as_inference(self, default_limit: int) -> InferenceRequest:
        """Return the internal request. A last message from the assistant is continued. Raises InvalidRequest."""
        messages = _with_call_ids(self.messages or ())
        is_prefilled = messages[-1].role == "assistant" and not messages[-1].tool_calls
        if is_prefilled and not messages[-1].text and len(messages) > 1:  # Apps send the empty bubble of the answer.
            messages, is_prefilled = messages[:-1], False
        ending = Ending.CONTINUED if is_prefilled else Ending.NEW_TURN
        chat = self._chat(messages, ToolChoice.of(self.tools or (), "auto"), ending)
        return self._inference(chat, default_limit, {"continue_final_message": "messages"})


class GenerateRequest(GenerationFields):
    prompt: Text | None = Field(None, description="Without one, the model is only loaded.")
    suffix: Text | None = Field(None, description="The text after the completion, for models with fill-in-the-middle tokens.")
    system: Text | None = None
    images: list[Text] | None = Field(None, description="Files in base64.")
    raw: StrictBool | None = Field(None, description="Complete the prompt as it is, without the chat template.")

    @model_validator(mode="before")
    @classmethod
    def _refuse_unsupported_fields(cls, body: Any) -> Any:
        return refused({"template": ("",), "context": ([],)}, body)

    @property
    def is_empty(self) -> bool:
        return not (self.prompt or self.suffix or self.images)

    def as_inference(self, default_limit: int) -> InferenceRequest:
        """Return the internal request. Raises InvalidRequest for contradictory fields."""
        prompt = self.prompt or ""
        if self.raw or self.suffix:
            if self.images or (self.raw and self.system):
                field = "images" if self.images else "system"
                raise InvalidRequest("it needs the chat template, which `raw` and `suffix` bypass; leave one out", field)
            return self._inference(Infill([prompt], self.suffix) if self.suffix else RawPrompts([prompt]), default_limit, {})
        turns = [{"role": "system", "content": self.system}] * bool(self.system)
        messages = map(Message.model_validate, [*turns, {"role": "user", "content": prompt, "images": self.images}])
        return self._inference(self._chat(list(messages), ToolChoice()), default_limit, {"messages": "prompt"})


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
