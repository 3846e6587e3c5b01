"""The request body of /v1/responses, and its translation to the internal request."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Annotated, Any, ClassVar, Literal, Self

from pydantic import Field, StrictBool, model_validator

from dsd_client.chat.messages import Body, InvalidRequest, Message, Text
from dsd_client.gateway.openai.fields import GenerationFields, Reasoning, TemplateFields, TokenLimit
from dsd_client.gateway.openai_responses.items import (
    ConfigurationItem,
    InputItem,
    Item,
    MessageItem,
    Reference,
    ToolsItem,
    as_messages,
)
from dsd_client.gateway.openai_responses.text_options import TextOptions
from dsd_client.gateway.openai_responses.tools import DeclaredTool, NamedChoice, Tool, choose_tools, declared_tools
from dsd_client.gateway.protocol.inference import MAX_TOOLS, InferenceRequest
from dsd_client.gateway.protocol.prompt_options import with_verbosity
from dsd_client.gateway.protocol.unsupported import refused
from dsd_core.speculation.frames import MAX_TOP_COUNT
from dsd_engine.grammar.schema import ANY_OBJECT, Schema

LOGPROBS = "message.output_text.logprobs"


class CacheOptions(Body):
    prewarm: StrictBool | None = Field(None, description="Only fill the prefix cache.")


class ImageOptions(Body):
    @model_validator(mode="before")
    @classmethod
    def _refuse_compression(cls, body: Any) -> Any:
        return refused({"context_compression": ("auto", "disabled")}, body, "image.")


class ResponseRequest(GenerationFields, TemplateFields):
    """A request for a response. It takes the fields of a chat completion too, except `response_format`, `n` and `logprobs`.

    - The effort and the format of a `configuration_update` item replace those of the request.
    - `reasoning.context: "current_turn"` drops the reasoning before the last question. "all_turns" keeps it if the template
      can.
    - A tool has the type `function`, `namespace` or `custom`. A custom tool's regex is enforced, but its Lark grammar is only
      shown to the model. The model does not see hosted tools, and a `tool_choice` that demands one gets a 400.
    - `background`, `conversation`, `prompt`, `context_management`, `moderation`, `personality`, `reasoning.mode: "pro"` and a
      `compaction_trigger` item get a 400.
    """

    input: Text | list[InputItem] = Field(default_factory=list)
    instructions: Text | None = None
    previous_response_id: Text | None = Field(None, description="Response to continue; `input` holds only the new items.")
    store: StrictBool | None = Field(None, description="Whether to store the response for an hour. Defaults to true.")
    tools: Annotated[list[Tool], Field(max_length=MAX_TOOLS)] | None = None
    tool_choice: Literal["none", "auto", "required"] | NamedChoice | None = None
    parallel_tool_calls: StrictBool | None = None
    text: TextOptions | None = None
    max_output_tokens: TokenLimit | None = Field(None, description="Maximum number of tokens to generate; -1 for no limit.")
    metadata: dict[Text, Text] | None = None
    include: list[Text] | None = Field(None, description=f"{LOGPROBS} adds log-probabilities; other values are ignored.")
    top_logprobs: int | None = Field(None, ge=0, le=MAX_TOP_COUNT)
    stream: StrictBool | None = None
    prompt_cache_options: CacheOptions | None = None
    image: ImageOptions | None = None

    unsupported: ClassVar[Mapping[str, tuple[Any, ...]]] = {
        **GenerationFields.unsupported,
        "background": (False,),
        "context_management": ([],),
        "conversation": (),
        "personality": (),
        "prompt": (),
    }

    def _schemas(self) -> dict[str, Schema]:
        form = self.text.format if self.text else None
        if form is None or form.type == "text":
            return super()._schemas()
        return {"text.format": ANY_OBJECT if form.described is None else form.described} | super()._schemas()

    def _token_limits(self) -> tuple[int | None, ...]:
        if self.prompt_cache_options and self.prompt_cache_options.prewarm:
            return (0,)
        return self.max_output_tokens or self.max_completion_tokens or self.max_tokens, self.n_predict

    @property
    def best_tokens(self) -> int | None:
        """Number of top log-probabilities to report per token, or None if log-probabilities were not requested."""
        return self.top_logprobs or 0 if self.top_logprobs or LOGPROBS in (self.include or ()) else None

    @property
    def items(self) -> Sequence[Item | Reference]:
        return [MessageItem(role="user", content=self.input)] if isinstance(self.input, str) else self.input

    def as_updated_by(self, items: Sequence[Item]) -> Self:
        """Return this request with the latest effort and format of the conversation's `configuration_update` items."""
        changed: dict[str, Any] = {}
        for item in (item for item in items if isinstance(item, ConfigurationItem)):
            if item.reasoning and item.reasoning.effort:
                reasoning = (self.reasoning or Reasoning()).model_copy(update={"effort": item.reasoning.effort})
                changed |= {"reasoning": reasoning, "reasoning_effort": None}
            if item.text and item.text.format:
                changed["text"] = (self.text or TextOptions()).model_copy(update={"format": item.text.format})
        return self.model_copy(update=changed)

    def callable_tools(self, items: Sequence[Item] = ()) -> list[DeclaredTool]:
        """Return the request's tools, followed by any others that the conversation `items` added."""
        declared = list(declared_tools(self.tools or ()))
        added = declared_tools([tool for item in items if isinstance(item, ToolsItem) for tool in item.tools])
        names = {tool.function.name for tool in declared}
        return declared + list({tool.function.name: tool for tool in added if tool.function.name not in names}.values())

    def messages(self, items: Sequence[Item]) -> list[Message]:
        """Return the chat for `instructions` and the whole conversation `items`. Raises InvalidRequest if it is empty."""
        messages = as_messages(items)
        if not messages:
            raise InvalidRequest("there is nothing to answer", "input", "send some input")
        if self.instructions:
            # Many templates take a single system message.
            has_system = messages[0]["role"] in ("system", "developer")
            system_text = f"\n\n{messages.pop(0)['content']}" if has_system else ""
            messages.insert(0, {"role": "developer", "content": f"{self.instructions}{system_text}"})
        return [Message.model_validate(message) for message in messages]

    def as_inference(self, items: Sequence[Item]) -> InferenceRequest:
        """Return the internal request for the conversation `items`, which ends with `input`. Raises InvalidRequest."""
        messages = with_verbosity(self.messages(items), self.text.verbosity if self.text else None)
        tools = choose_tools(self.callable_tools(items), self.tool_choice, self.parallel_tool_calls)
        request = self._inference(self._chat(messages, tools), {"messages": "input"})
        return replace(request, logprobs=self.best_tokens)
