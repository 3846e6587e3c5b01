"""The request bodies of /v1/messages and /v1/messages/count_tokens, and their translation to the internal request."""

import re
from dataclasses import replace
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, StrictBool, model_validator

from dsd_client.chat.messages import MISPLACED, Body, Message, Text, text_of
from dsd_client.chat.rendering import Ending
from dsd_client.gateway.anthropic.blocks import Effort, InputMessage, ReadableBlock
from dsd_client.gateway.anthropic.server_state import ContextManagement, Resumption, Thread
from dsd_client.gateway.anthropic.tools import MessagesToolChoice, Tool, after_changes, choose_tools
from dsd_client.gateway.protocol.extension import DsdOptions, overrides
from dsd_client.gateway.protocol.inference import MAX_STOPS, MAX_TOOLS, Chat, InferenceRequest
from dsd_client.gateway.protocol.prompt_options import with_latest_reasoning
from dsd_client.gateway.protocol.unsupported import THINKING_OFF, NeutralValues, refuse_unsupported, refused
from dsd_client.processing.reasoning_effort import UNENFORCED_SWITCH, reasoning_variables

BILLING_LINE = re.compile(r"\Ax-anthropic-billing-header:.*\n*")
"""The line with which Claude Code starts its system prompt. It changes between requests, so no prefix would ever be cached."""


class Thinking(Body):
    type: Literal["enabled", "adaptive", "between_tools", "disabled"]
    budget_tokens: int | None = Field(None, ge=0, description="The most tokens of reasoning, after which the answer begins.")


class OutputSchema(Body):
    type: Literal["json_schema"]
    definition: dict[str, Any] = Field(alias="schema")


class OutputConfig(Body):
    effort: Effort | None = None
    format: OutputSchema | None = None

    @model_validator(mode="before")
    @classmethod
    def _refuse_a_task_budget(cls, body: Any) -> Any:
        return refused({"task_budget": ()}, body, "output_config.")


class CountTokensRequest(Body):
    """The fields that determine the prompt."""

    model: Text | None = Field(None, description="Defaults to the served model.")
    messages: list[InputMessage] = Field(min_length=1)
    system: Text | list[ReadableBlock] | None = None
    tools: Annotated[list[Tool], Field(max_length=MAX_TOOLS)] | None = None
    tool_choice: MessagesToolChoice | None = None
    thinking: Thinking | None = None
    output_config: OutputConfig | None = None
    output_format: OutputSchema | None = Field(None, description="The earlier name of output_config.format.")
    chat_template_kwargs: dict[str, Any] | None = Field(None, description="Extension. Variables of the model's template.")
    context_management: ContextManagement | None = None
    thread: Thread | None = None
    resumption: Resumption | None = None

    unsupported: ClassVar[NeutralValues] = {"container": (), "mcp_servers": ([],)}

    @model_validator(mode="before")
    @classmethod
    def _refuse_unsupported_fields(cls, body: Any) -> Any:
        return refuse_unsupported(body, cls.model_fields, cls.unsupported)

    @property
    def shows_thinking(self) -> bool:
        """Whether the response has thinking blocks. As in Anthropic's API, it has none unless the request asks for them."""
        return self.thinking is not None and self.thinking.type not in THINKING_OFF

    def as_inference(self) -> InferenceRequest:
        """Return the internal request. Raises InvalidRequest for contradictory fields."""
        messages = self._chat_messages()
        is_prefilled = self.messages[-1].role == "assistant" and not (messages[-1].tool_calls or messages[-1].is_result)
        if is_prefilled and not messages[-1].text:  # An empty prefill is the same as none.
            messages, is_prefilled = messages[:-1], False
        ending = Ending.CONTINUED if is_prefilled else Ending.NEW_TURN
        changes = (change for message in self.messages for change in message.tool_changes)
        tools = choose_tools(after_changes(self.tools or (), changes), self.tool_choice)
        chat = Chat(messages, tools, self._template_variables(), ending)
        schema = (self.output_config and self.output_config.format) or self.output_format
        names = {
            "response_format": "output_format" if schema is self.output_format else "output_config.format",
            "reasoning_budget": "thinking",
            "continue_final_message": f"messages.{len(self.messages) - 1}",
        }
        return InferenceRequest(chat, self.model, schema=schema.definition if schema else None, field_names=names)

    def _chat_messages(self) -> list[Message]:
        system = BILLING_LINE.sub("", text_of(self.system, image_reason=MISPLACED))
        messages = [Message.model_validate({"role": "system", "content": system})] if system else []
        last_user = max((index for index, message in enumerate(self.messages) if message.role == "user"), default=0)
        for index, message in enumerate(self.messages):
            is_cleared = message.role == "system" and message.clear_at == "next_user_message" and index < last_user
            if not is_cleared:
                messages += message.as_chat()
        turns = self.context_management.turns_with_reasoning if self.context_management else None
        return messages if turns is None else with_latest_reasoning(messages, turns)

    def _template_variables(self) -> dict[str, Any]:
        configs = [self.output_config, *(message.output_config for message in self.messages)]
        effort = next((config.effort for config in reversed(configs) if config and config.effort), None)
        variables = reasoning_variables(self.shows_thinking, effort, self.thinking.budget_tokens if self.thinking else None)
        if self.thinking is None:  # Nobody asked for it, so a model that always reasons is not made to stop.
            variables[UNENFORCED_SWITCH] = True
        return variables | (self.chat_template_kwargs or {})


class MessagesRequest(CountTokensRequest):
    """A request for a message.

    - Messages may hold text, images, thinking, tool use and results, documents and search results. Redacted thinking and the
      blocks of server tools are skipped. A last message from the assistant is continued.
    - A system message's `clear_at` and effort are obeyed, and so are `tool_addition` and `tool_removal`.
    - The `tool_choice` "any" makes one call, unless `disable_parallel_tool_use` is false. A tool's `input_examples` join its
      description. Tools with `defer_loading` are shown at once, and one whose `allowed_callers` lack "direct" gets a 400.
    - Without `thinking`, or with `between_tools`, reasoning is off. If the template has no switch, it is lowered and hidden.
      Signatures are not checked, and `display` has no effect.
    - `context_management` clears thinking as asked. Its other edits get a 400, and so do a continued `thread`, `compaction`,
      `container`, `mcp_servers`, `output_config.task_budget` and `resumption.token`.
    """

    max_tokens: int = Field(ge=0, le=2**31 - 1, description="Maximum number of tokens to generate; 0 only fills the cache.")
    stop_sequences: Annotated[list[Text], Field(max_length=MAX_STOPS)] | None = None
    temperature: float | None = Field(None, ge=0, le=2)
    top_p: float | None = Field(None, ge=0, le=1)
    top_k: int | None = Field(None, ge=0, le=2**31 - 1)
    seed: int | None = Field(None, ge=0, le=2**64 - 1, description="Extension.")
    stream: StrictBool | None = None
    dsd: DsdOptions | None = Field(None, description="Extension.")

    unsupported: ClassVar[NeutralValues] = {**CountTokensRequest.unsupported, "compaction": ()}

    def as_inference(self) -> InferenceRequest:
        sampling = self.model_dump(include={"temperature", "top_p", "top_k", "seed"}, exclude_none=True)
        stop = tuple(filter(None, self.stop_sequences or ()))
        options = overrides(self.dsd)
        return replace(super().as_inference(), max_tokens=self.max_tokens, sampling=sampling, stop=stop, overrides=options)
