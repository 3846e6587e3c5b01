"""The `options` of Ollama's requests. As in Ollama, a number beyond its range counts as the nearest valid one."""

import math
from typing import Annotated, Any

from pydantic import Field, field_validator

from dsd_client.chat.messages import Text
from dsd_client.gateway.protocol.extension import DsdOptions
from dsd_client.gateway.protocol.inference import MAX_STOPS
from dsd_client.gateway.protocol.unsupported import refusal
from dsd_core.speculation.sampling.sampling import MAX_PENALTY, MAX_REPETITION_PENALTY

DEFAULT_PENALTY_WINDOW = 64
"""Ollama's default of `repeat_last_n`."""
MAX_COUNT = 2**31 - 1


class Options(DsdOptions):
    """The sampling options. Retired ones such as `mirostat` are ignored, as are those for loading, such as `num_ctx`.

    DSD's own options are accepted here too, because Ollama's SDKs can send no other extension.
    """

    num_predict: float | None = Field(None, description="Maximum number of tokens to generate; below 1, no limit.")
    temperature: float | None = None
    top_k: float | None = None
    top_p: float | None = None
    min_p: float | None = None
    repeat_penalty: float | None = Field(None, description="0 and 1 switch it off.")
    repeat_last_n: float | None = Field(None, description="The latest tokens that penalties cover: 64 by default, -1 for all.")
    presence_penalty: float | None = None
    frequency_penalty: float | None = None
    seed: int | float | None = Field(None, description="A negative one draws a random seed.")
    stop: Annotated[list[Text], Field(max_length=MAX_STOPS)] | None = None
    typical_p: float | None = Field(None, description="Only a value that switches it off.")

    @field_validator("typical_p")
    @classmethod
    def _refuse_typical_sampling(cls, value: float | None) -> float | None:
        if value is not None and 0 < value < 1:
            raise refusal("options.typical_p", "is not supported here; leave it out")
        return value

    @property
    def sampling(self) -> dict[str, Any]:
        """The fields of `SamplingParams` that the options set."""
        penalty = 1.0 if self.repeat_penalty is not None and self.repeat_penalty <= 0 else self.repeat_penalty
        ranges = {
            "temperature": (self.temperature, 0, math.inf),
            "top_k": (None if self.top_k is None else int(self.top_k), 0, MAX_COUNT),
            "top_p": (self.top_p, 0, 1),
            "min_p": (self.min_p, 0, 1),
            "repetition_penalty": (penalty, 1 / MAX_REPETITION_PENALTY, MAX_REPETITION_PENALTY),
            "presence_penalty": (self.presence_penalty, -MAX_PENALTY, MAX_PENALTY),
            "frequency_penalty": (self.frequency_penalty, -MAX_PENALTY, MAX_PENALTY),
            "penalty_window": (None if self.repeat_last_n is None else int(self.repeat_last_n), 0, MAX_COUNT),
        }
        sampling: dict[str, Any] = {
            name: min(max(value, lowest), highest) for name, (value, lowest, highest) in ranges.items() if value is not None
        }
        if self.repeat_last_n == 0:
            sampling |= {"repetition_penalty": 1.0, "presence_penalty": 0.0, "frequency_penalty": 0.0}
        if self.seed is not None:
            sampling["seed"] = int(self.seed) % 2**64 if self.seed >= 0 else None
        return sampling
