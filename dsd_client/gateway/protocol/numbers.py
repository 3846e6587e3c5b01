"""Reads whole numbers as JSON Schema defines them: `40.0` is one."""

from typing import Any

from pydantic import field_validator

from dsd_client.chat.messages import Body


class NumericBody(Body):
    """A request body whose integer fields also take a whole number with a fraction, as sliders and typed clients send it."""

    @field_validator("*", mode="before")
    @classmethod
    def _read_whole_number(cls, value: Any) -> Any:
        return int(value) if isinstance(value, float) and value.is_integer() else value
