"""Translates Ollama's chat templates, which are in Go's template language, to Jinja.

It covers conditions, loops, variables and comparisons. A template sees no tools, so DSD describes them in the system message.
"""

import json
import re
from collections.abc import Iterator

_ACTION = re.compile(r'\{\{(-\s)?((?:"(?:[^"\\]|\\.)*"|`[^`]*`|[^"`])*?)(\s-)?\}\}', re.DOTALL)
_WORD = re.compile(r'"(?:[^"\\]|\\.)*"|`[^`]*`|:=|[(),=]|[^\s(),=:]+|\S')
_PATH = re.compile(r"(\$\w*)?((?:\.[A-Z]\w*)*)|\.", re.ASCII)
_OPERATORS = {"and": "and", "or": "or", "ne": "!=", "lt": "<", "le": "<=", "gt": ">", "ge": ">="}
_FUNCTIONS = {
    ("not", 1): "(not {})",
    ("len", 1): "({} | length)",
    ("json", 1): "({} | tojson)",
    ("index", 2): "{}[{}]",
    ("slice", 2): "{}[{}:]",
    ("slice", 3): "{}[{}:{}]",
    ("currentDate", 0): "strftime_now('%Y-%m-%d')",
}
"""The Jinja expression of each function, by its name and number of arguments."""

_MERGE = r"""
{%- set chat = namespace(turns=[], System='', Prompt='', Response='') %}
{%- for message in messages %}
    {%- set follows = chat.turns and chat.turns[-1].Role == message.role %}
    {%- set content = (chat.turns[-1].Content + '\n\n' if follows else '') + message.content %}
    {%- set chat.turns = (chat.turns[:-1] if follows else chat.turns) + [{'Role': message.role, 'Content': content}] %}
{%- endfor %}
""".strip()
"""The Jinja text that joins consecutive messages of one role, as Ollama does."""
_WHOLE_CHAT = r"""
{%- set system = chat.turns | selectattr('Role', 'eq', 'system') | map(attribute='Content') | join('\n\n') %}
{{- go({'Messages': chat.turns, 'System': system, 'Response': ''}) }}"""
_TURN_BY_TURN = r"""
{%- for turn in chat.turns %}
    {%- if chat.Response or (chat.Prompt and turn.Role == 'system') %}
        {{- go({'System': chat.System, 'Prompt': chat.Prompt, 'Response': chat.Response}) }}
        {%- set chat.System = '' %}{% set chat.Prompt = '' %}{% set chat.Response = '' %}
    {%- endif %}
    {%- if turn.Role == 'system' %}{% set chat.System = turn.Content %}
    {%- elif turn.Role == 'assistant' %}{% set chat.Response = turn.Content %}
    {%- else %}{% set chat.Prompt = (chat.Prompt + '\n\n' if chat.Prompt else '') + turn.Content %}
    {%- endif %}
{%- endfor %}
{%- if chat.Response %}
    {{- go({'System': chat.System, 'Prompt': chat.Prompt, 'Response': chat.Response}) }}
{%- else %}
    {{- go({'System': chat.System, 'Prompt': chat.Prompt, 'Response': '\x00'}).rsplit('\x00', 1)[0] }}
{%- endif %}"""
"""An older template describes one exchange. The last one ends where its response would begin."""


def to_jinja(template: str) -> str:
    """Return the Jinja template that renders a chat as Ollama does. Raises ValueError for a construct that is not covered."""
    takes_messages = ".Messages" in template
    if not takes_messages and ".Response" not in template:
        template += "{{ .Response }}"
    try:
        body = "".join(_statements(template))
    except (IndexError, RecursionError):
        raise ValueError("it is malformed") from None
    macro = "{%- macro go(dot0) %}{% set variables = namespace() %}" + body + "{% endmacro %}"
    return _MERGE + macro + (_WHOLE_CHAT if takes_messages else _TURN_BY_TURN)


def _statements(template: str) -> Iterator[str]:
    """Yield the Jinja for each text and action. Go's dot is `dotN`, where N counts the enclosing loops and `with` blocks."""
    blocks: list[tuple[str, str]] = []  # The end tag of each open block, and the dot outside it.
    dot, position, trims = "dot0", 0, False
    for action in (*_ACTION.finditer(template), None):
        text = template[position : action.start() if action else None]
        text = text.lstrip() if trims else text
        if text := text.rstrip() if action and action[1] else text:
            yield f"{{{{ {_literal(text)} }}}}"
        if action is None:
            break
        position, trims, inner = action.end(), bool(action[3]), f"dot{len(blocks) + 1}"
        match [] if action[2].strip().startswith("/*") else _WORD.findall(action[2]):
            case []:
                pass
            case ["if", *words]:
                yield f"{{% if {_expression(words, dot)} %}}"
                blocks.append(("endif", dot))
            case ["else", "if", *words]:
                dot = blocks[-1][1]
                yield f"{{% elif {_expression(words, dot)} %}}"
            case ["else"]:
                dot = blocks[-1][1]
                yield "{% else %}"
            case ["end"]:
                end, dot = blocks.pop()
                yield f"{{% {end} %}}"
            case ["with", *words]:
                yield f"{{% set {inner} = {_expression(words, dot)} %}}{{% if {inner} %}}"
                blocks.append(("endif", dot))
                dot = inner
            case ["range", *words]:
                split = words.index(":=") + 1 if ":=" in words else 0
                yield f"{{% for {inner} in {_expression(words[split:], dot)} %}}"
                for name, value in zip(reversed(words[:split:2]), (inner, "loop.index0"), strict=False):
                    yield f"{{% set {_operand(name, dot)} = {value} %}}"
                blocks.append(("endfor", dot))
                dot = inner
            case ["break" | "continue" as jump]:
                yield f"{{% {jump} %}}"
            case [name, ":=" | "=", *words]:
                yield f"{{% set {_operand(name, dot)} = {_expression(words, dot)} %}}"
            case words:
                yield f"{{{{ {_expression(words, dot)} }}}}"
    if blocks:
        raise ValueError("a block has no end")


def _expression(words: list[str], dot: str) -> str:
    """Translate an operand, or a function with its arguments. This consumes `words` up to the closing parenthesis."""
    function = words.pop(0) if words[0].isalpha() and words[0] not in ("true", "false", "nil") else None
    operands = []
    while words and (word := words.pop(0)) != ")":
        operands.append(_expression(words, dot) if word == "(" else _operand(word, dot))
    if function is None and len(operands) == 1:
        return operands[0]
    if function == "eq" and len(operands) > 1:
        return f"({operands[0]} in [{', '.join(operands[1:])}])"
    if function in _OPERATORS and operands:
        return f"({f' {_OPERATORS[function]} '.join(operands)})"
    if (function, len(operands)) in _FUNCTIONS:
        return _FUNCTIONS[function or "", len(operands)].format(*operands)
    raise ValueError(f"it calls {function or 'a method':.40}")


def _operand(word: str, dot: str) -> str:
    if word[0] in '"`':
        return _literal(word[1:-1] if word[0] == "`" else json.loads(word, strict=False))
    if word in ("true", "false", "nil") or re.fullmatch("-?[0-9]{1,9}", word):
        return word.replace("nil", "none")
    if (path := _PATH.fullmatch(word)) is None:
        raise ValueError(f"it uses {word[:40]!r}")
    base = "dot0" if path[1] == "$" else f"variables.go_{path[1][1:]}" if path[1] else dot
    return base + (path[2] or "")


def _literal(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)
