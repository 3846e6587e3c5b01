"""Renders the Go template that a request to /api/generate brings along.

Only fields and conditions are covered. Loops and functions would let a caller keep the gateway computing.
"""

import re
from collections.abc import Mapping

from dsd_client.chat.messages import InvalidRequest
from dsd_core.errors import ErrorText

OWN_TEMPLATE = "{{/* The model's own chat template renders "
"""The start of the template in /api/show. A request that sends it back gets the model's own."""
MAX_RENDERED_CHARACTERS = 4 << 20
"""The longest prompt that a template may write, which is the longest that a request can hold."""
MAX_COPIES = 4
"""How often a template may repeat its fields. The memory of waiting requests is bounded by the size of their bodies."""
ACTION = re.compile(r"\{\{(-\s)?([^{}]*?)(\s-)?\}\}")
UNSUPPORTED = ErrorText(
    "only .System, .Prompt, .Suffix, .Response, and `if`, `else` and `end` are supported", "send the text with `raw`"
)


def render_template(template: str, values: Mapping[str, str]) -> str:
    """Return the text before `.Response`. `values` has the other fields, such as `.Prompt`. Raises InvalidRequest."""
    parts: list[str] = []
    is_written = [True]  # for the whole template, and for each open condition
    pieces = ACTION.split(template + "{{ .Response }}")
    follows_dash = False
    for text, left_dash, action, right_dash in zip(*(pieces[start::4] for start in range(4)), strict=False):
        if "{{" in text:
            raise InvalidRequest(UNSUPPORTED, "template")
        if is_written[-1]:
            trimmed = text.lstrip() if follows_dash else text
            parts.append(trimmed.rstrip() if left_dash else trimmed)
        follows_dash = bool(right_dash)
        match action.split():
            case [".Response"]:
                if is_written[-1]:
                    break
            case [name] if name in values:
                parts.append(values[name] if is_written[-1] else "")
            case ["if", name] if name in (*values, ".Response"):
                is_written.append(is_written[-1] and bool(values.get(name)))
            case ["else"] if len(is_written) > 1:
                is_written[-1] = is_written[-2] and not is_written[-1]
            case ["end"] if len(is_written) > 1:
                is_written.pop()
            case _ if not action.strip().startswith("/*"):
                raise InvalidRequest(UNSUPPORTED, "template")
    limit = min(MAX_RENDERED_CHARACTERS, len(template) + MAX_COPIES * sum(map(len, values.values())))
    if sum(map(len, parts)) > limit:
        raise InvalidRequest(f"it writes more than {limit} characters", "template", "repeat its fields less often")
    return "".join(parts)
