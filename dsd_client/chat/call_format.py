"""How families of models write calls of tools, and which way a model's own template has.

    text  FIRST  OPENS name NAMED arguments CLOSES  BETWEEN  OPENS name NAMED arguments CLOSES  LAST  text
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

Message = Mapping[str, Any]

QUOTE = '<|"|>'
"""The token that Gemma 4 writes as a quotation mark."""


@dataclass(frozen=True, slots=True)
class Keyed:
    """Arguments one by one, each between tags. Texts stand as they are, all else is JSON."""

    opens: str
    named: str
    closes: str

    def written(self, arguments: Mapping[str, Any]) -> str:
        return "".join(f"{self.opens}{name}{self.named}{_raw(value)}{self.closes}" for name, value in arguments.items())


@dataclass(frozen=True, slots=True)
class Braced:
    """JSON with bare names, in alphabetical order, and quotes that are tokens."""

    def written(self, arguments: Any) -> str:
        match arguments:
            case str():
                return f"{QUOTE}{arguments}{QUOTE}"
            case Mapping():
                return "{" + ",".join(f"{name}:{self.written(arguments[name])}" for name in sorted(arguments)) + "}"
            case list() | tuple():
                return "[" + ",".join(map(self.written, arguments)) + "]"
            case _:
                return json.dumps(arguments)


@dataclass(frozen=True, slots=True)
class CallFormat:
    """What stands around a call's name and its arguments, which are JSON unless `arguments` says otherwise."""

    opens: str
    named: str
    closes: str
    tag: str = ""
    """With this a call begins, wherever in an answer. Without one it is the whole answer."""
    arguments: Keyed | Braced | None = None
    first: str = ""
    between: str = "\n"
    last: str = ""
    """Around all calls, and between them."""

    @property
    def tags(self) -> Sequence[str]:
        """All that stands around calls and their arguments."""
        keyed = self.arguments if isinstance(self.arguments, Keyed) else Keyed("", "", "")
        around = (keyed.opens, keyed.named, keyed.closes, QUOTE if isinstance(self.arguments, Braced) else "")
        return (self.first, self.opens, self.named, self.closes, self.last, *around)

    def written(self, name: str, arguments: str) -> str:
        """A single call, with arguments in the family's own way."""
        return f"{self.first}{self.opens}{name}{self.named}{arguments}{self.closes}{self.last}"

    def example(self, name: str, arguments: Mapping[str, Any]) -> str:
        """A call as a template writes it."""
        said = self.arguments.written(arguments) if self.arguments else json.dumps(arguments, ensure_ascii=False)
        return self.written(name, said)


TAGGED = CallFormat('<tool_call>\n{"name": "', '", "arguments": ', "}\n</tool_call>", tag="<tool_call>")
"""The form of Qwen 2.5 and 3, Hermes and SmolLM3, and of models that have to be told one."""
WHOLE = CallFormat('{"name": "', '", "parameters": ', "}")
"""The form of Llama 3."""
FUNCTIONS = CallFormat(
    "<tool_call>\n<function=",
    ">\n",
    "</function>\n</tool_call>",
    tag="<tool_call>",
    arguments=Keyed("<parameter=", ">\n", "\n</parameter>\n"),
)
"""The form of Qwen 3.5 and 3-Coder, and of Nemotron 3."""
KEYS = Keyed("<arg_key>", "</arg_key>\n<arg_value>", "</arg_value>\n")
GLM = CallFormat("<tool_call>", "\n", "</tool_call>", tag="<tool_call>", arguments=KEYS)
"""The form of GLM 4.5 and 4.6."""
CLOSE_KEYS = Keyed("<arg_key>", "</arg_key><arg_value>", "</arg_value>")
CLOSE_GLM = CallFormat("<tool_call>", "", "</tool_call>", tag="<tool_call>", arguments=CLOSE_KEYS, between="")
"""The form of GLM 4.7 and 5."""
GEMMA = CallFormat("<|tool_call>call:", "", "<tool_call|>", tag="<|tool_call>", arguments=Braced(), between="")
"""The form of Gemma 4."""
MISTRAL = CallFormat("[TOOL_CALLS]", "[ARGS]", "", tag="[TOOL_CALLS]", between="")
MISTRAL_LIST = CallFormat(
    '{"name": "', '", "arguments": ', "}", tag="[TOOL_CALLS]", first="[TOOL_CALLS] [", between=", ", last="]"
)
"""The form of Mistral's models of 2024."""
PHI = CallFormat('{"name": "', '", "arguments": ', "}", tag="functools[", first="functools[", between=", ", last="]")
"""The form of Phi-4-mini."""
DEEPSEEK = CallFormat(
    "<｜tool▁call▁begin｜>",
    "<｜tool▁sep｜>",
    "<｜tool▁call▁end｜>",
    tag="<｜tool▁calls▁begin｜>",
    first="<｜tool▁calls▁begin｜>",
    between="",
    last="<｜tool▁calls▁end｜>",
)
"""The form of DeepSeek V3.1."""
FENCED_DEEPSEEK = CallFormat(
    "<｜tool▁call▁begin｜>function<｜tool▁sep｜>",
    "\n```json\n",
    "\n```<｜tool▁call▁end｜>",
    tag="<｜tool▁calls▁begin｜>",
    first="<｜tool▁calls▁begin｜>",
    last="<｜tool▁calls▁end｜>",
)
"""The form of DeepSeek V3 and R1."""
GPT_OSS = CallFormat("<|channel|>commentary to=functions.", " <|constrain|>json<|message|>", "")

TEMPLATES = {
    **{form: form for form in (TAGGED, WHOLE, FUNCTIONS, GLM, CLOSE_GLM, GEMMA, MISTRAL, DEEPSEEK, FENCED_DEEPSEEK)},
    CallFormat(" to=functions.", "<|channel|>commentary json<|message|>", "<|call|>"): GPT_OSS,
    CallFormat('[TOOL_CALLS] [{"name": "', '", "arguments": ', ', "id": "call00001"}]'): MISTRAL_LIST,
}
"""The form in which a model writes calls, by what its template writes of earlier ones."""

PROBE, PROBE_ARGUMENTS, PROBE_RESULT = "look_up_shells", {"owner_of_shells": "mia"}, "forty shells"
PROBE_TOOL = {
    "type": "function",
    "function": {
        "name": PROBE,
        "description": "Counts shells.",
        "parameters": {
            "type": "object",
            "properties": {"owner_of_shells": {"type": "string", "description": "Whose."}},
            "required": ["owner_of_shells"],
        },
    },
}


@dataclass(frozen=True, slots=True)
class OwnFormat:
    """What a model's template does with tools."""

    calls: CallFormat
    describes: bool
    """Whether it tells the model which tools there are."""
    writes: bool
    """Whether it writes the calls that were made."""
    wants_text: bool = False
    """Whether it takes a call's arguments as JSON's text."""


@lru_cache(maxsize=8)
def own_format(tokenizer: Any) -> OwnFormat | None:
    """Found by what the template makes of a call. None where it has no calls, or writes them in a way that we cannot read."""
    source = str(getattr(tokenizer, "chat_template", None) or "")
    if "<|tool|>" in source:
        return OwnFormat(PHI, describes=False, writes=False)
    for wants_text in (False, True) if source else ():
        text = _rendered(tokenizer, _probe(wants_text))
        found = next((form for written, form in TEMPLATES.items() if written.example(PROBE, PROBE_ARGUMENTS) in text), None)
        if found:
            describes = PROBE in _rendered(tokenizer, _probe(wants_text)[:1])
            return OwnFormat(found, describes, writes=True, wants_text=wants_text)
    return OwnFormat(TAGGED, describes=True, writes=False) if source and _asks_for_tags(tokenizer) else None


def _asks_for_tags(tokenizer: Any) -> bool:
    """Whether a template that leaves out the calls that were made, as SmolLM3's does, tells the model of the tools and of this
    way to call them, and shows it what comes back."""
    call, named = TAGGED.opens.rstrip('"'), TAGGED.named.lstrip('"')
    result = {"role": "tool", "tool_call_id": "call00001", "content": PROBE_RESULT}
    text = _rendered(tokenizer, [*_probe(wants_text=False), result])
    return all(part in text for part in (PROBE, call, named, TAGGED.closes, PROBE_RESULT))


def _probe(wants_text: bool) -> Sequence[Message]:
    arguments = json.dumps(PROBE_ARGUMENTS) if wants_text else PROBE_ARGUMENTS
    call = {"id": "call00001", "type": "function", "function": {"name": PROBE, "arguments": arguments}}
    return {"role": "user", "content": "hello"}, {"role": "assistant", "content": "", "tool_calls": [call]}


def _rendered(tokenizer: Any, messages: Sequence[Message]) -> str:
    """Nothing where the template does not take the messages."""
    try:
        return str(tokenizer.apply_chat_template(list(messages), tools=[PROBE_TOOL], tokenize=False))
    except Exception:  # Foreign code may raise anything.
        return ""


def _raw(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
