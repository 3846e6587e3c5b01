"""The request bodies of /completion and /infill, and their translation to the internal request."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated, Any, ClassVar

from pydantic import Field, StrictBool

from dsd_client.chat.messages import Body, Text
from dsd_client.gateway.openai.fields import GenerationFields, TokenIds, TokenLimitOrZero
from dsd_client.gateway.openai.requests import MAX_CHOICES
from dsd_client.gateway.protocol.inference import InferenceRequest, Infill, RawPrompts

MAX_FILES = 1024
"""Maximum number of entries in `input_extra`."""


class NativeFields(GenerationFields):
    """The fields that /completion and /infill share."""

    n_predict: TokenLimitOrZero | None = Field(None, description="Maximum number of tokens to generate; -1 for no limit.")
    n_cmpl: int | None = Field(None, ge=1, le=MAX_CHOICES, description="Completions to generate. Several come as a list.")
    stream: StrictBool | None = None
    n_indent: int | None = Field(None, ge=0, description="Stop at a new line with less indentation, in characters.")
    t_max_predict_ms: float | None = Field(None, description="Stop at the first line end this long after the first token.")
    response_fields: Annotated[list[Text], Field(max_length=64)] | None = Field(
        None, description="Return only these fields; `timings/prompt_n` names a nested one."
    )

    unsupported: ClassVar[Mapping[str, tuple[Any, ...]]] = {}

    def _native(self, prompt: RawPrompts | Infill, field_names: Mapping[str, str]) -> InferenceRequest:
        seconds = self.t_max_predict_ms / 1000 if self.t_max_predict_ms and self.t_max_predict_ms > 0 else None
        request = self._inference(prompt, {**field_names, "n": "n_cmpl"})
        return replace(request, choices=self.n_cmpl or 1, min_indent=self.n_indent or 0, line_deadline_seconds=seconds)


class NativeCompletionRequest(NativeFields):
    prompt: Text | TokenIds

    def as_inference(self) -> InferenceRequest:
        return self._native(RawPrompts([self.prompt]), {})


class ContextFile(Body):
    filename: Text = ""
    text: Text


class InfillRequest(NativeFields):
    """A request for the text between `input_prefix` and `input_suffix`.

    If the context is too short, the first files of `input_extra` are dropped. If the prefix and the suffix alone are too long,
    the text nearest the cursor stays, with a quarter of the space for the suffix.
    """

    input_prefix: Text
    input_suffix: Text
    prompt: Text | None = Field(None, description="Text that is appended to input_prefix.")
    input_extra: Annotated[list[ContextFile], Field(max_length=MAX_FILES)] | None = None
    samplers: list[Text] | None = Field(None, description="Has no effect. Editor plugins always send it.")

    def as_inference(self) -> InferenceRequest:
        files = [(file.filename, file.text) for file in self.input_extra or ()]
        prompt = Infill([self.input_prefix + (self.prompt or "")], self.input_suffix, files, keeps_nearest=True)
        return self._native(prompt, {"prompt": "input_prefix", "suffix": "input_suffix"})
