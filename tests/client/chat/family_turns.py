"""Small templates of our own in the formats of Inkling, LFM2.5, Cohere2MoE, Nemotron Nano 2 and Apertus, and their turns."""

import json
from dataclasses import dataclass, replace
from functools import cache

import numpy as np

from dsd_client.chat.history import ChatHistory
from dsd_client.chat.tools.grammar import completion_grammar
from dsd_client.processing.detokenizer import Detokenizer
from dsd_client.processing.output.output_format import TAG, tag_ids
from dsd_client.processing.output.output_parser import OutputParser
from dsd_client.sdk.chat_answer import ChatAnswer
from dsd_core.speculation.sampling.target import Grammar
from dsd_engine.chat import tool_formats as forms
from dsd_engine.chat.template_fallback import with_template_fallback
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.grammar.vocabulary import read_vocabulary
from tests.client.chat.test_templates import target_with

SCHEMAS = {
    "count": {"type": "object", "properties": {"of": {"type": "string"}, "most": {"type": "integer"}}},
    "count_all": {"type": "object", "properties": {}, "additionalProperties": False},
}
TOOLS = [{"type": "function", "function": {"name": name, "parameters": schema}} for name, schema in SCHEMAS.items()]
QUESTION = {"role": "user", "content": "Hi"}
END_OF_TURN = "[over]"


@dataclass(frozen=True)
class Family:
    """The Jinja for each part of an assistant's message `m`. In `call`, `f` is the function."""

    calls: forms.CallFormat
    reasoning: str
    content: str
    first: str
    call: str
    between: str
    last: str
    prompt_ends: str = ""
    has_text_beside_calls: bool = True

    @property
    def template(self):
        calls = f"{{% for c in m.tool_calls %}}{{% set f = c.function %}}{self.call}"
        calls += f"{{{{ {self.between!r} if not loop.last }}}}{{% endfor %}}"
        has_text = "m.content" if self.has_text_beside_calls else "not m.tool_calls"
        return (
            "{{ tools | tojson if tools }}{% for m in messages %}[{{ m.role }}]{% if m.role != 'assistant' %}{{ m.content }}"
            f"{{% else %}}{{% if m.reasoning_content %}}{self.reasoning.replace('@', '{{ m.reasoning_content }}')}{{% endif %}}"
            f"{{% if {has_text} %}}{self.content.replace('@', '{{ m.content }}')}{{% endif %}}"
            f"{{% if m.tool_calls %}}{{{{ {self.first!r} }}}}{calls}{{{{ {self.last!r} }}}}{{% endif %}}{END_OF_TURN}"
            f"{{% endif %}}{{% endfor %}}{{% if add_generation_prompt %}}[assistant]{self.prompt_ends}{{% endif %}}"
        )


JSON = "{{ f.arguments | tojson }}"
KEYWORDS = "{% for k, v in f.arguments.items() %}{{ k }}={{ Q ~ v ~ Q if v is string else v }}{{ ', ' if not loop.last }}"
INKLING_2 = Family(
    forms.INKLING,
    "<|message_model|><|content_thinking|>@<|end_message|>",
    "<|message_model|><|content_text|>@<|end_message|>",
    "",
    '<|message_model|>{{ f.name }}<|content_invoke_tool_json|>{"name":"{{ f.name }}","args":'
    "{{ f.arguments | tojson(separators=(',', ':')) }}}<|end_message|>",
    "",
    "",
)
LFM = Family(
    forms.LFM,
    "<think>@</think>",
    "@",
    "<|tool_call_start|>[",
    "{{ f.name }}(" + KEYWORDS.replace("Q", "'\"'") + "{% endfor %})",
    ", ",
    "]<|tool_call_end|>",
)
FAMILIES = {
    "Inkling": replace(INKLING_2, prompt_ends="<|message_model|>"),
    "Inkling 2": INKLING_2,
    "LFM2.5-VL": LFM,
    "LFM2.5": replace(LFM, calls=forms.SINGLE_QUOTED_LFM, call=LFM.call.replace("'\"'", '"\'"')),
    "Cohere2MoE": Family(
        forms.COHERE,
        "<|START_THINKING|>@<|END_THINKING|>",
        "<|START_TEXT|>@<|END_TEXT|>",
        "<|START_ACTION|>[\n    ",
        '{"tool_call_id": "{{ loop.index0 }}", "tool_name": "{{ f.name }}", "parameters": ' + JSON + "}",
        ",\n    ",
        "\n]<|END_ACTION|>",
        prompt_ends="<|START_THINKING|>{{ '<|END_THINKING|>' if reasoning is false }}",
        has_text_beside_calls=False,
    ),
    "Nemotron Nano 2": Family(
        forms.NEMOTRON,
        "<think>@</think>",
        "@",
        "<TOOLCALL>[",
        '{"name": "{{ f.name }}", "arguments": ' + JSON + "}",
        ", ",
        "]</TOOLCALL>",
        prompt_ends="<think>",
    ),
    "Apertus": Family(
        forms.APERTUS,
        "<|inner_prefix|>@<|inner_suffix|>",
        "@",
        "<|tools_prefix|>[",
        '{"{{ f.name }}": ' + JSON + "}",
        ", ",
        "]<|tools_suffix|>",
    ),
}


class Model:
    """A tiny vocabulary with a template whose tags are special tokens, and what a request makes of it."""

    def __init__(self, template, tags=None):
        self.target = target_with(template)
        self.tokenizer = with_template_fallback(self.target.tokenizer)
        self.tokenizer.add_tokens(sorted(set(tags or TAG.findall(template))), special_tokens=True)
        self.vocabulary = read_vocabulary(self.tokenizer, len(self.tokenizer))

    def history(self, *messages, **options):
        history = ChatHistory(self.target, messages=[QUESTION, *messages], tools=TOOLS, **options)
        return history, history.whole_prompt()

    def form(self, **variables):
        history, _ = self.history(variables=variables)
        return replace(history.output_format, calls=forms.detect_tool_format(self.tokenizer).calls)

    def tokens(self, text):
        return self.tokenizer.encode(text, add_special_tokens=False)

    def completion(self, reasoning, content, calls):
        """Return the tokens with which a prompt goes on once this turn is in its history."""
        called = [
            {"id": f"call{index}", "type": "function", "function": {"name": name, "arguments": arguments}}
            for index, (name, arguments) in enumerate(calls)
        ]
        turn = {"role": "assistant", "reasoning_content": reasoning, "content": content, "tool_calls": called}
        (_, prompt), (_, later) = self.history(), self.history(turn)
        before, after = self.tokenizer.decode(prompt), self.tokenizer.decode(later)
        assert after.startswith(before)
        return self.tokens(after.removeprefix(before).rpartition(END_OF_TURN)[0])

    def admits(self, tokens, grammar=None, form=None, **options):
        grammar = grammar or completion_grammar(form or self.form(), tag_ids(self.tokenizer), **{"tools": SCHEMAS, **options})
        path = np.array([*tokens, self.tokenizer.eos_token_id])
        return Matcher(self.vocabulary, Grammar(grammar, (self.tokenizer.eos_token_id,))).valid_length(path) == len(path)

    def read(self, tokens, form=None):
        """Parse a completion token by token, as the gateway does."""
        form = form or self.form()
        text = Detokenizer(self.tokenizer, self.tokens("the"), marks=form.marks(self.tokenizer))
        parser, parts = OutputParser(form, SCHEMAS), []
        for token in tokens:
            parser.note(token)
            parts += parser.push(text.push(token))
        return summary([*parts, *parser.flush()])


@cache
def model_of(name):
    return Model(FAMILIES[name].template)


def parts_of(form, pieces):
    parser = OutputParser(form, SCHEMAS)
    return [*(part for piece in pieces for part in parser.push(piece)), *parser.flush()]


def summary(parts, read_arguments=json.loads):
    answer = ChatAnswer().with_parts(parts)
    return answer.thoughts, answer.text, [(call.name, read_arguments(call.arguments)) for call in answer.calls]
