"""Reads gpt-oss's Harmony format. A completion is a series of messages, each `HEADER <|message|> body <|end|>`.

The parts of a header come in any order. A recipient that is a tool makes the body a call, whatever the channel. Otherwise the
channel `analysis` is reasoning, and `final` and `commentary` are content.
"""

import re

from dsd_client.processing.output.message_parser import MAX_HEADER_CHARS, MessageParser, MessagePart
from dsd_client.processing.output.output_parts import OutputPart

CHANNEL, CONSTRAIN, MESSAGE, END = "<|channel|>", "<|constrain|>", "<|message|>", "<|end|>"
FUNCTIONS = "functions."
HEADER_STARTS = (CHANNEL, CONSTRAIN, MESSAGE, "<|start|>", " to=")
CHANNEL_NAME = re.compile(rf"{re.escape(CHANNEL)}\s*(analysis|commentary|final)")
RECIPIENT = re.compile(r" to=(?!assistant<)([^\s<]+)")
"""Matches a recipient. gpt-oss-20b sometimes starts a header with a stray `commentary to=assistant`."""


class HarmonyParser(MessageParser):
    """An incremental parser of Harmony messages."""

    END = END

    def _read_header(self) -> list[OutputPart]:
        header, is_whole, body = self.held.partition(MESSAGE)
        start = self.held.lstrip("\n")
        if not any(tag.startswith(start[: len(tag)]) for tag in HEADER_STARTS) or len(header) > MAX_HEADER_CHARS:
            self._part = MessagePart.CONTENT
            return []
        if not is_whole:
            return []
        self.held = body
        recipient = "".join(RECIPIENT.findall(header)[-1:])
        if self._tools is not None and (recipient.startswith(FUNCTIONS) or recipient in self._tools):
            return self._start_call(recipient.removeprefix(FUNCTIONS))
        # A message to a tool that nobody offered, such as the model's built-in browser, is not meant for the user.
        if recipient not in ("", "user") or CHANNEL_NAME.findall(header)[-1:] == ["analysis"]:
            self._part = MessagePart.REASONING
            return []
        return self._start_content()
