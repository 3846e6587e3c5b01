"""Finds the chat template in a file that a user has saved or copied. Jinja would render a wrapper into every prompt."""

import json
import re
from contextlib import suppress

from dsd_core.system.written_text import parse_json

KEY = "chat_template"
_TAG = re.compile(r"\{\{.*?\}\}|\{%.*?%\}|\{#.*?#\}", re.DOTALL)
_COPIED_STRING = re.compile(rf'''\s*(?:"?{KEY}"\s*:\s*)?("?)((?:[^"\\\n]++|\\.)*+)("?)\s*,?\s*''')
"""A JSON string as it is copied out of a file: with or without its key, each of its quotes, and the comma after it."""
_JSON_START = re.compile(r'\s*[\[{]\s*[{"]\s*"?\w+"\s*:')
_ASSIGNMENT = re.compile(r"""^\W*[\w.]*template["']?\s*[:=]""", re.IGNORECASE | re.MULTILINE)


def template_in(text: str) -> str:
    """Return the template in a file's text, which may be JSON or a part of it. Raises ValueError for another wrapper."""
    if _JSON_START.match(text):
        return _in_json(text)
    if copied := _COPIED_STRING.fullmatch(text):
        opening, body, closing = copied.groups()
        # Within its own strings, Jinja reads most escapes as JSON does.
        if opening or closing or "\\\\" in body or '\\"' in body or "\\" in _TAG.sub("", body):
            with suppress(ValueError):
                return str(json.loads(f'"{body}"'))
    if wrapper := _wrapper_of(text):
        raise ValueError(f"the template is inside {wrapper}, which would be a part of every prompt")
    return text


def _in_json(text: str) -> str:
    """Read a chat_template.json or a tokenizer_config.json, which may have a list of named templates."""
    stored = parse_json(text)
    found = stored.get(KEY) if isinstance(stored, dict) else stored
    if isinstance(found, list) and len(found) > 1:
        raise ValueError("it is JSON with several templates, of which a model can be given only one")
    if isinstance(found, list) and found and isinstance(found[0], dict):
        found = found[0].get("template")
    if not isinstance(found, str):
        raise ValueError(f"it is JSON without a {KEY}")
    return found


def _wrapper_of(text: str) -> str:
    """Name what opens before the first of Jinja's tags and closes after the last, or return ""."""
    before, *rest = _TAG.split(text)
    after = rest[-1].rstrip(" \t\n,;)}") if rest else ""
    if before.count("```") % 2 and "```" in after:
        return "a Markdown code block"
    if "<html" in before.lower() and "</html>" in after.lower():
        return "a web page"
    if after.endswith(("'", '"')) and before.count(after[-1]) % 2:
        return "quotes"
    return "a setting of another program" if rest and _ASSIGNMENT.search(before) else ""
