"""Reads the messages of Inkling and Inkling 2. The prompt ends with the first one's AUTHOR tag.

    AUTHOR <|content_thinking|> reasoning END
    AUTHOR <|content_text|> content END
    AUTHOR name <|content_invoke_tool_json|> {"name":"name","args":{...}} END
"""

import re

from dsd_client.processing.output.message_parser import MAX_HEADER_CHARS, MessageParser, MessagePart
from dsd_client.processing.output.output_parts import OutputPart
from dsd_client.processing.output.tool_calls.parser import NAME
from dsd_engine.chat.reasoning_formats import INKLING_END, INKLING_REASONING
from dsd_engine.chat.template import INKLING_AUTHOR
from dsd_engine.chat.tool_formats import INKLING

_AUTHOR = f"(?:{re.escape(INKLING_AUTHOR)})?(?:{NAME.pattern})?"
_KIND = f"(?P<kind>{re.escape(INKLING_REASONING.opens)}|{re.escape(INKLING_REASONING.content)})"
_CALL = r"\s*".join([re.escape(INKLING.tag), "{", '"name"', ":", f'"(?P<name>{NAME.pattern})"', ",", '"args"', ":", "(?={)"])
HEADER = re.compile(f"{_AUTHOR}(?:{_KIND}|{_CALL})")
"""Matches a message up to its text, or up to a call's arguments. The name within the JSON is the one that counts."""
BEGUN_HEADER = re.compile(f"{_AUTHOR}(?:<.*)?", re.DOTALL)


class InklingParser(MessageParser):
    """An incremental parser of Inkling's messages. One without a valid header is content."""

    END = INKLING_END

    def flush(self) -> list[OutputPart]:
        """Return the rest, and also a last word without a header, unless it may be the name of a call that was cut off."""
        word = self.held.removeprefix(INKLING_AUTHOR)
        is_word = self._part is MessagePart.HEADER and NAME.fullmatch(word)
        if is_word and not any(name.startswith(word) for name in self._tools or ()):
            self.held = word
            return [*self._start_content(), *super().flush()]
        return super().flush()

    def _read_header(self) -> list[OutputPart]:
        header = HEADER.match(self.held, 0, MAX_HEADER_CHARS)
        if header and (header["kind"] or self._tools is not None):
            self.held = self.held[header.end() :]
            return self._start_body(header)
        may_go_on = len(self.held) < MAX_HEADER_CHARS and self.END not in self.held and BEGUN_HEADER.fullmatch(self.held)
        if may_go_on and not header:
            return []
        self.held = self.held.removeprefix(INKLING_AUTHOR)
        return self._start_content()

    def _start_body(self, header: re.Match[str]) -> list[OutputPart]:
        if header["name"]:
            return self._start_call(header["name"])
        if header["kind"] == INKLING_REASONING.content:
            return self._start_content()
        self._part = MessagePart.REASONING
        return []
