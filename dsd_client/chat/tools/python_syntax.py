"""The grammar of a call's keyword arguments in Python."""

import json
from collections.abc import Sequence

from dsd_client.chat.tools.argument_syntax import BareKeys, TaggedRules, with_python
from dsd_engine.chat.python_calls import single_quoted
from dsd_engine.grammar.cases import Case
from dsd_engine.grammar.json_syntax import UNICODE_ESCAPE, JsonSyntax, repeats
from dsd_engine.grammar.strings import quoted

UNESCAPED = r"[^{quote}\\\x00-\x08\x0B-\x1F\x7F]"
"""A character that stands for itself in a string. The templates write line breaks and tabs so, although Python would not."""
ESCAPE = rf"""\\["'\\\/bfnrt]|{UNICODE_ESCAPE}"""
PLAIN_TEXT = f"""/{UNESCAPED.format(quote="'")}*/"""
"""The text between single quotes that needs no escapes."""
ANY_TEXT = f"""/({UNESCAPED.format(quote="'")}|{ESCAPE})*/"""


class KeywordSyntax(BareKeys):
    """Arguments as `name=value`, separated by commas."""

    KEY = r"""[^=(),'"<\x00-\x20][^=(),'"<\x00-\x1F]*"""

    def __init__(self, rules: TaggedRules, *, forced: bool) -> None:
        super().__init__(rules, forced=forced)
        self._literals = _LiteralSyntax(rules, flexible=True, forced=forced)

    def _root(self, cases: Sequence[Case]) -> str | None:
        return self._bare_members(cases)

    def _member(self, key: str, values: Sequence[Case]) -> str | None:
        value = self._literals.value(values)
        return value and f'{key} "=" {value}'


class _LiteralSyntax(JsonSyntax):
    """JSON that may also have Python's words and single quotes."""

    def scalar(self, case: Case, kind: str) -> str | None:
        terminal = super().scalar(case, kind)
        return terminal and with_python(terminal)

    def _key(self, name: str) -> str:
        return self._rules.terminal(f"{super()._key(name)} | {_in_single_quotes([name])}")

    def _other_key(self, declared: Sequence[str], limits: Sequence[str]) -> str:
        excluded = [f"~({'|'.join(map(quoted, declared))})"] if declared else []
        # An escape could spell a declared name, or evade a limit.
        text = " & ".join([PLAIN_TEXT, *limits, *excluded]) if declared or limits else ANY_TEXT
        return self._rules.terminal(f"""{super()._other_key(declared, limits)} | "'" ({text}) "'" """)

    def _string(self, case: Case) -> str:
        if case.choices is not None:
            return self._rules.terminal(f"{super()._string(case)} | {_in_single_quotes(case.choices_of('string'))}")
        if case.all_of("pattern") or case.all_of("format"):
            plain = " & ".join(filter(None, [PLAIN_TEXT, case.text]))
            single = self._rules.terminal(f""" "'" ({plain}) "'" """)
            return f"{super()._string(case)} | {single}"
        length = repeats(*case.size("Length"))
        strings = (f"/{quote}({UNESCAPED.format(quote=quote)}|{ESCAPE}){length}{quote}/" for quote in "\"'")
        return self._rules.terminal(" | ".join(strings))


def _in_single_quotes(texts: Sequence[str]) -> str:
    return " | ".join(quoted(single_quoted(json.dumps(text, ensure_ascii=False))) for text in texts)
