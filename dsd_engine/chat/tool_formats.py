"""The tool call formats of model families, and their detection from a chat template. The general layout is:

    text  FIRST  OPENS name NAMED arguments CLOSES  BETWEEN  OPENS name NAMED arguments CLOSES  LAST  text
"""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass, field, replace
from functools import lru_cache
from typing import Any

from dsd_core.errors import DsdError
from dsd_engine.chat.python_calls import Pythonic
from dsd_engine.chat.reasoning_formats import INKLING_END
from dsd_engine.chat.template import apply_template, template_source

Message = Mapping[str, Any]

QUOTE = '<|"|>'
"""The token that Gemma 4 writes as a quotation mark."""
NAMESPACE, ITEM = "]<]minimax[>[", "item"
"""The token that MiniMax M3 writes before each tag of a call, and its tag for the items of an array."""
PYTHON_LITERALS = {"None": "null", "True": "true", "False": "false"}
"""The JSON of the words that templates write where they print a value with Python's `str`, and that their models copy."""


@dataclass(frozen=True, slots=True)
class Keyed:
    """An argument format with each argument between tags. Strings are written verbatim, and other values as JSON."""

    opens: str
    named: str
    closes: str
    named_json: str = ""
    """Replaces `named` before a value that is JSON, in formats that distinguish it from a raw string."""
    gap: str = ""
    """May precede the end of a call. DeepSeek writes an empty line there if the call has no arguments."""
    variant: tuple[str, str] | None = None
    """Another `named` that models write, and the `closes` that goes with it."""
    writes_python: bool = field(default=False, compare=False)
    """Whether the template writes PYTHON_LITERALS, so that `None` means null even where a string is allowed."""

    def written(self, arguments: Mapping[str, Any]) -> str:
        text = ""
        for name, value in arguments.items():
            named = self.named if isinstance(value, str) else self.named_json or self.named
            text += f"{self.opens}{name}{named}{_raw(value)}{self.closes}"
        return text


@dataclass(frozen=True, slots=True)
class Braced:
    """Gemma's argument format: JSON with unquoted keys in alphabetical order, and a special token as the quotation mark."""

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
class Nested:
    """MiniMax M3's argument format: an XML element for each member and array item, at any depth. Nothing marks types."""

    def written(self, value: Any) -> str:
        """Return the content of an element, and the NAMESPACE of its closing tag."""
        match value:
            case Mapping():
                children = [(name, child) for name, child in value.items() if child is not None]
            case list() | tuple():
                children = [(ITEM, child) for child in value]
            case _:
                return f"{'' if value is None else _raw(value)}{NAMESPACE}"
        return "".join(f"{NAMESPACE}<{name}>{self.written(child)}</{name}>" for name, child in children) + NAMESPACE


@dataclass(frozen=True, slots=True)
class CallId:
    """An id that a model may write after a function's name. It is skipped: callers get a unique id instead."""

    opens: str
    pattern: str
    example: str


@dataclass(frozen=True, slots=True)
class LeadingId:
    """An id that a model writes before a function's name, up to `closes`. It is skipped too."""

    pattern: str
    closes: str
    example: str


@dataclass(frozen=True, slots=True)
class Variants:
    """Other spellings of a CallFormat's delimiters that its models are reported to write.

    They are listed instead of allowing any white space, because a grammar forces the rest of a delimiter that has begun.
    """

    tag: tuple[str, ...] = ()
    first: tuple[str, ...] = ()
    opens: tuple[str, ...] = ()
    named: tuple[str, ...] = ()
    closes: tuple[str, ...] = ()
    between: tuple[str, ...] = ()
    last: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class CallFormat:
    """The delimiters around a tool call's name and arguments. Arguments are JSON unless `arguments` names another format."""

    opens: str
    named: str
    closes: str
    tag: str = ""
    """The tag that starts a tool call anywhere in a completion. If it is empty, a call must be the whole completion."""
    arguments: Keyed | Braced | Nested | Pythonic | None = None
    first: str = ""
    between: str = "\n"
    last: str = ""
    """`first` precedes a list of tool calls, `between` separates them, and `last` ends the list."""
    call_id: CallId | None = None
    renamed: str = ""
    """Follows a repetition of the name after `named`, in formats that write the name twice."""
    is_message: bool = False
    """Whether each call is a message of its own. `between` then also separates the content from the first call."""
    is_name_last: bool = False
    """Whether a call is OPENS arguments NAMED name CLOSES."""
    variants: Variants = Variants()
    leading_id: LeadingId | None = None
    ends_turn: bool = False
    """Whether nothing may follow the calls. In Apertus' turns their results do, which the model would otherwise invent."""

    def spellings(self, *delimiters: str) -> list[str]:
        """Return every spelling of the named delimiters in a row, the template's own first."""
        texts = [""]
        for name in delimiters:
            texts = [text + each for text in texts for each in (getattr(self, name), *getattr(self.variants, name))]
        return texts

    @property
    def tags(self) -> Sequence[str]:
        """The delimiters around tool calls and their arguments."""
        keyed = self.arguments if isinstance(self.arguments, Keyed) else Keyed("", "", "")
        around = (keyed.opens, keyed.named, keyed.closes, QUOTE if isinstance(self.arguments, Braced) else "")
        call_id = self.call_id.opens if self.call_id else ""
        own = (self.first, self.opens, call_id, self.named, self.renamed, *around, self.closes, self.between, self.last)
        return (*own, *(each for variants in astuple(self.variants) for each in variants))

    def before_arguments(self, name: str) -> str:
        """Return the text between a call's name, or its id, and its arguments."""
        return self.named + (name + self.renamed if self.renamed else "")

    def written(self, name: str, arguments: str) -> str:
        """Format one tool call whose `arguments` are already serialised in the model family's syntax."""
        if self.is_name_last:
            return f"{self.first}{self.opens}{arguments}{self.named}{name}{self.closes}{self.last}"
        call_id = self.call_id.opens + self.call_id.example if self.call_id else ""
        opens = self.opens + (self.leading_id.example + self.leading_id.closes if self.leading_id else "")
        return f"{self.first}{opens}{name}{call_id}{self.before_arguments(name)}{arguments}{self.closes}{self.last}"

    def example(self, name: str, arguments: Mapping[str, Any]) -> str:
        """Serialise `arguments` and format one tool call as the chat template would."""
        serialised = self.arguments.written(arguments) if self.arguments else json.dumps(arguments, ensure_ascii=False)
        return self.written(name, serialised)


TAGGED = CallFormat(
    '<tool_call>\n{"name": "',
    '", "arguments": ',
    "}\n</tool_call>",
    tag="<tool_call>",
    variants=Variants(
        opens=('<tool_call>{"name": "', '<tool_call>\n{"name":"', '<tool_call>{"name":"'),
        named=('","arguments":', '", "parameters": '),
        closes=("}</tool_call>",),
    ),
)
"""The tool call format of Qwen 2.5 and 3, Hermes and SmolLM3, and the default for models without a native one."""
WHOLE = CallFormat(
    '{"name": "',
    '", "parameters": ',
    "}",
    variants=Variants(
        first=("<|python_tag|>",),
        opens=('{"name":"', '{"type": "function", "name": "'),
        named=('","parameters":', '", "arguments": '),
        between=("; ", ";"),
    ),
)
"""The tool call format of Llama 3."""
FUNCTIONS = CallFormat(
    "<tool_call>\n<function=",
    ">\n",
    "</function>\n</tool_call>",
    tag="<tool_call>",
    arguments=Keyed("<parameter=", ">\n", "\n</parameter>\n", variant=(">", "</parameter>")),
    variants=Variants(
        tag=("<function=",),
        opens=("<function=", "<tool_call><function="),
        named=(">",),
        closes=("</function></tool_call>", "</function>"),
    ),
)
"""The tool call format of Qwen 3.5 and 3-Coder, and of Nemotron 3."""
KEYS = Keyed("<arg_key>", "</arg_key>\n<arg_value>", "</arg_value>\n")
GLM = CallFormat("<tool_call>", "\n", "</tool_call>", tag="<tool_call>", arguments=KEYS)
"""The tool call format of GLM 4.5 and 4.6."""
CLOSE_KEYS = Keyed("<arg_key>", "</arg_key><arg_value>", "</arg_value>", variant=(KEYS.named, "</arg_value>"))
CLOSE_GLM = replace(GLM, named="", arguments=CLOSE_KEYS, between="", variants=Variants(named=("\n",)))
"""The tool call format of GLM 4.7 and 5."""
GEMMA = CallFormat("<|tool_call>call:", "", "<tool_call|>", tag="<|tool_call>", arguments=Braced(), between="")
"""The tool call format of Gemma 4."""
MISTRAL = CallFormat("[TOOL_CALLS]", "[ARGS]", "", tag="[TOOL_CALLS]", between="")
"""The tool call format of Ministral 3 and Devstral."""
MISTRAL_WITH_ID = replace(MISTRAL, call_id=CallId("[CALL_ID]", "[a-zA-Z0-9]{9}", "call00001"))
"""The tool call format of Mistral Small 3.2."""
MISTRAL_LIST = CallFormat(
    '{"name": "', '", "arguments": ', "}", tag="[TOOL_CALLS]", first="[TOOL_CALLS] [", between=", ", last="]"
)
"""The tool call format of Mistral's models of 2024."""
MISTRAL_NEMO = replace(MISTRAL_LIST, first="[TOOL_CALLS][")
PHI = CallFormat('{"name": "', '", "arguments": ', "}", tag="functools[", first="functools[", between=", ", last="]")
"""The tool call format of Phi-4-mini and FireFunction v2."""
DEEPSEEK = CallFormat(
    "<｜tool▁call▁begin｜>",
    "<｜tool▁sep｜>",
    "<｜tool▁call▁end｜>",
    tag="<｜tool▁calls▁begin｜>",
    first="<｜tool▁calls▁begin｜>",
    between="",
    last="<｜tool▁calls▁end｜>",
)
"""The tool call format of DeepSeek V3.1."""
FENCED_DEEPSEEK = CallFormat(
    "<｜tool▁call▁begin｜>function<｜tool▁sep｜>",
    "\n```json\n",
    "\n```<｜tool▁call▁end｜>",
    tag="<｜tool▁calls▁begin｜>",
    first="<｜tool▁calls▁begin｜>",
    last="<｜tool▁calls▁end｜>",
)
"""The tool call format of DeepSeek V3 and R1."""
DSML = CallFormat(
    '<｜DSML｜invoke name="',
    '">\n',
    "</｜DSML｜invoke>\n",
    tag="<｜DSML｜function_calls>",
    arguments=Keyed('<｜DSML｜parameter name="', '" string="true">', "</｜DSML｜parameter>\n", '" string="false">', gap="\n"),
    first="<｜DSML｜function_calls>\n",
    between="",
    last="</｜DSML｜function_calls>",
)
"""The tool call format of DeepSeek V3.2."""
DSML_V4 = replace(
    DSML,
    tag="<｜DSML｜tool_calls>",
    first="<｜DSML｜tool_calls>\n",
    last="</｜DSML｜tool_calls>",
    variants=Variants(tag=(DSML.tag, "<｜DSML｜invoke"), first=(DSML.first, ""), last=(DSML.last, "")),
)
"""The tool call format of DeepSeek V4, which also writes its predecessor's list tags, or none."""
DSML_V4_1 = CallFormat(
    '<｜DSML｜ invoke name="',
    '">\n',
    "</｜DSML｜ invoke>\n",
    tag="<｜DSML｜ calls>",
    arguments=Keyed('<｜DSML｜ parameter name="', '" string="true">', "</｜DSML｜ parameter>\n", '" string="false">', gap="\n"),
    first="<｜DSML｜ calls>\n",
    between="",
    last="</｜DSML｜ calls>",
)
"""The tool call format of DeepSeek V4.1."""
KIMI = CallFormat(
    "<|tool_call_begin|>functions.",
    "<|tool_call_argument_begin|>",
    "<|tool_call_end|>",
    tag="<|tool_calls_section_begin|>",
    first="<|tool_calls_section_begin|>",
    between="",
    last="<|tool_calls_section_end|>",
    call_id=CallId(":", "[0-9]{1,6}", "0"),
)
"""The tool call format of Kimi K2."""
SEED = CallFormat(
    "<seed:tool_call>\n<function=",
    ">\n",
    "</function>\n</seed:tool_call>",
    tag="<seed:tool_call>",
    arguments=Keyed("<parameter=", ">", "</parameter>\n"),
)
"""The tool call format of Seed-OSS."""
GPT_OSS = CallFormat("<|channel|>commentary to=functions.", " <|constrain|>json<|message|>", "")
"""The usual form of gpt-oss's calls. Its completions are constrained and read by the parts of their Harmony headers."""
MUSE = CallFormat(
    " to=",
    '<|message|><atem:function_calls>\n<atem:invoke name="',
    "</atem:invoke>\n</atem:function_calls>",
    arguments=Keyed('<atem:parameter name="', '">', "</atem:parameter>\n"),
    between="<|eom|><|start|>assistant",
    renamed='">\n',
    is_message=True,
)
"""The tool call format of Muse Glimmer."""
HY3 = CallFormat(
    "<tool_call:opensource>",
    "<tool_sep:opensource>\n",
    "</tool_call:opensource>\n",
    tag="<tool_calls:opensource>",
    arguments=Keyed("<arg_key:opensource>", "</arg_key:opensource>\n<arg_value:opensource>", "</arg_value:opensource>\n"),
    first="<tool_calls:opensource>\n",
    between="",
    last="</tool_calls:opensource>",
)
"""The tool call format of Hy3."""
MINIMAX = CallFormat(
    '<invoke name="',
    '">\n',
    "</invoke>\n",
    tag="<minimax:tool_call>",
    arguments=Keyed('<parameter name="', '">', "</parameter>\n"),
    first="<minimax:tool_call>\n",
    between="",
    last="</minimax:tool_call>",
    variants=Variants(tag=('<invoke name="',), first=("",), last=("",)),
)
"""The tool call format of MiniMax M2 to M2.7."""
MINIMAX_M3 = CallFormat(
    f'{NAMESPACE}<invoke name="',
    '">',
    "</invoke>\n",
    tag=f"{NAMESPACE}<tool_call>",
    arguments=Nested(),
    first=f"{NAMESPACE}<tool_call>\n",
    between="",
    last=f"{NAMESPACE}</tool_call>",
    variants=Variants(named=('">\n',)),
)
GRANITE = replace(PHI, tag="<|tool_call|>", first="<|tool_call|>[")
"""The tool call format that Granite 3's templates ask for."""
GRANITE_3_1 = CallFormat(
    '{"arguments": ', ', "name": "', '"}', tag="<tool_call>", first="<tool_call>[", between=", ", last="]", is_name_last=True
)
"""The format that Granite 3.1 writes nevertheless."""
NEMOTRON = replace(PHI, tag="<TOOLCALL>", first="<TOOLCALL>[", last="]</TOOLCALL>")
"""The tool call format of Nemotron Nano 2."""
APERTUS = CallFormat(
    '{"', '": ', "}", tag="<|tools_prefix|>", first="<|tools_prefix|>[", between=", ", last="]<|tools_suffix|>", ends_turn=True
)
COHERE = CallFormat(
    '{"tool_call_id": "',
    '", "parameters": ',
    "}",
    tag="<|START_ACTION|>",
    first="<|START_ACTION|>[\n    ",
    between=",\n    ",
    last="\n]<|END_ACTION|>",
    leading_id=LeadingId("[0-9]{1,6}", '", "tool_name": "', "0"),
)
"""The tool call format of Cohere2MoE and Command R7B."""
LFM = CallFormat(
    "", "(", ")", "<|tool_call_start|>", Pythonic(), first="<|tool_call_start|>[", between=", ", last="]<|tool_call_end|>"
)
"""The tool call format of LFM2 and 2.5."""
SINGLE_QUOTED_LFM = replace(LFM, arguments=Pythonic("'"))
INKLING = CallFormat(
    '<|content_invoke_tool_json|>{"name":"', '","args":', "}" + INKLING_END, tag="<|content_invoke_tool_json|>", between=""
)
"""The calls of Inkling and Inkling 2, without the header of the message that each of them is."""

TEMPLATES = {
    **{form: form for form in (TAGGED, WHOLE, FUNCTIONS, GLM, CLOSE_GLM, GEMMA, MISTRAL, DEEPSEEK, FENCED_DEEPSEEK)},
    **{form: form for form in (MISTRAL_WITH_ID, PHI, DSML, DSML_V4, DSML_V4_1, KIMI, SEED, MUSE, HY3)},
    **{form: form for form in (MINIMAX, MINIMAX_M3, GRANITE, GRANITE_3_1)},
    **{form: form for form in (NEMOTRON, APERTUS, COHERE, LFM, SINGLE_QUOTED_LFM, INKLING)},
    CallFormat(" to=functions.", "<|channel|>commentary json<|message|>", "<|call|>"): GPT_OSS,
    CallFormat('[TOOL_CALLS] [{"name": "', '", "arguments": ', ', "id": "call00001"}]'): MISTRAL_LIST,
    CallFormat('[TOOL_CALLS][{"name": "', '", "arguments": ', ', "id": "call00001"}]'): MISTRAL_NEMO,
}
"""Maps the format in which a chat template renders past tool calls to the format in which its model generates them."""

PROBE, PROBE_ARGUMENTS, PROBE_RESULT = "look_up_shells", {"owner_of_shells": "mia"}, "forty shells"
UNESCAPED_PROBE = r"mia\shells"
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
class NativeToolFormat:
    """The native tool calling support of a model's chat template."""

    calls: CallFormat
    describes: bool
    """Whether the template renders the tool definitions."""
    writes: bool
    """Whether the template renders past tool calls."""
    wants_text: bool = False
    """Whether the template expects a call's arguments as a JSON string rather than an object."""
    tools_in_message: bool = False
    """Whether the template reads the tool definitions from a field of the system message."""


@lru_cache(maxsize=8)
def detect_tool_format(tokenizer: Any) -> NativeToolFormat | None:
    """Detect a template's tool call format by rendering a probe call. Return None if it has no supported format."""
    source = template_source(tokenizer)
    if "<|tool|>" in source:
        return NativeToolFormat(PHI, describes=False, writes=False, tools_in_message=True)
    if f"{GRANITE.tag} followed by a JSON list" in source:  # These templates omit past calls.
        return NativeToolFormat(GRANITE if "available_tools" in source else GRANITE_3_1, describes=True, writes=False)
    # Some of Kimi's templates write a call's id in place of its name.
    call_id = f"functions.{PROBE}:0" if KIMI.tag in source else "call00001"
    for wants_text in (False, True) if source else ():
        text = _rendered(tokenizer, _probe(wants_text, call_id))
        found = next((form for written, form in TEMPLATES.items() if _has_probe(text, written)), None)
        if found:
            describes = PROBE in _rendered(tokenizer, _probe(wants_text)[:1])
            return NativeToolFormat(_with_literals(tokenizer, found), describes, writes=True, wants_text=wants_text)
    if FENCED_DEEPSEEK.tag in source and "```json" in source:  # R1's own template leaves a list of calls unclosed.
        return NativeToolFormat(FENCED_DEEPSEEK, describes=False, writes=False)
    if re.search(r"List of tools: (<\|tool_list_start\|>)?\[", source):  # LFM's earlier templates omit past calls.
        return NativeToolFormat(LFM, describes=True, writes=False)
    return NativeToolFormat(TAGGED, describes=True, writes=False) if source and _asks_for_tags(tokenizer) else None


def renders_tools(tokenizer: Any) -> bool:
    """Test whether a template writes tool definitions or past calls, in a supported format or not."""
    return any(PROBE in _rendered(tokenizer, _probe(wants_text)[:turns]) for wants_text in (False, True) for turns in (1, 2))


def _has_probe(text: str, form: CallFormat) -> bool:
    """Test whether `text` has the probe call in `form`. Inkling's templates write JSON without spaces."""
    compact = form.written(PROBE, json.dumps(PROBE_ARGUMENTS, separators=(",", ":")))
    return form.example(PROBE, PROBE_ARGUMENTS) in text or (form is INKLING and compact in text)


def _with_literals(tokenizer: Any, form: CallFormat) -> CallFormat:
    """Return `form`, with a note if the template writes a null argument as `None`, or a Python string without escapes."""
    if isinstance(form.arguments, Pythonic):
        rendered = _rendered(tokenizer, _probe(wants_text=False, values=dict.fromkeys(PROBE_ARGUMENTS, UNESCAPED_PROBE)))
        return replace(form, arguments=replace(form.arguments, is_verbatim=UNESCAPED_PROBE in rendered))
    if not isinstance(keyed := form.arguments, Keyed):
        return form
    rendered = _rendered(tokenizer, _probe(wants_text=False, values=dict.fromkeys(PROBE_ARGUMENTS)))
    writes_python = keyed.written(dict.fromkeys(PROBE_ARGUMENTS, "None")) in rendered
    return replace(form, arguments=replace(keyed, writes_python=True)) if writes_python else form


def _asks_for_tags(tokenizer: Any) -> bool:
    """Test whether a template asks for `<tool_call>` calls, and renders tool definitions and results.

    This detects templates that omit past calls, as SmolLM3's does.
    """
    call, named = TAGGED.opens.rstrip('"'), TAGGED.named.lstrip('"')
    result = {"role": "tool", "tool_call_id": "call00001", "content": PROBE_RESULT}
    text = _rendered(tokenizer, [*_probe(wants_text=False), result])
    return all(part in text for part in (PROBE, call, named, TAGGED.closes, PROBE_RESULT))


def _probe(wants_text: bool, call_id: str = "call00001", values: Mapping[str, Any] = PROBE_ARGUMENTS) -> Sequence[Message]:
    arguments = json.dumps(values) if wants_text else values
    call = {"id": call_id, "type": "function", "function": {"name": PROBE, "arguments": arguments}}
    return {"role": "user", "content": "hello"}, {"role": "assistant", "content": "", "tool_calls": [call]}


def _rendered(tokenizer: Any, messages: Sequence[Message]) -> str:
    """Render `messages` with the probe tool, or return "" if the template rejects them."""
    try:
        return apply_template(tokenizer, messages, [PROBE_TOOL])
    except DsdError:
        return ""


def _raw(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
